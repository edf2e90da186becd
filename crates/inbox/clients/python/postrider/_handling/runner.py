"""Performs the steps that the policy chooses. The consumer loops and the processors share it.

The code is asynchronous so that both APIs can use it. With a blocking database it never suspends.
"""

import time
from collections.abc import Awaitable, Callable
from datetime import timedelta

from .._database import errors
from .._database.adapters import AsyncDatabase
from .._model import Inbox, Limits, OnOutcome, describe
from .._telemetry import tracing
from .._telemetry.log import log
from .._watchdog.calls import Calls
from .._watchdog.runtime import Runtime
from .._watchdog.watch import CrowdedError
from .attempt import Attempt
from .backoff import jittered
from .deferrals import Deferrals
from .gate import Gate
from .job import Job
from .policy import Deferring, Parking, Policy
from .reporter import Reporter
from .result import Result
from .startup import Startup
from .store import Failures, Store
from .transaction import AnyHandler

#: Publishes a message to the parking queue.
Park = Callable[[Job], Awaitable[None]]


class Runner:
    """Safe for concurrent use, as long as each job has one caller at a time."""

    def __init__(
        self,
        inbox: Inbox,
        database: AsyncDatabase,
        limits: Limits,
        on_outcome: OnOutcome | None,
        runtime: Runtime,
        retry_for: timedelta | None = None,
        queue: str | None = None,
    ) -> None:
        self.runtime = runtime
        self.gate = Gate(runtime)
        self.reporter = Reporter(inbox.consumer, queue or "", on_outcome)
        self.calls = Calls(database, limits, runtime, lambda: self.reporter.status)
        queue = inbox.source if queue is None else queue
        self.startup = Startup(self.calls, inbox.consumer, None if retry_for is None else queue)
        if retry_for is None:
            self._policy: Policy = Parking(limits)
            self.store: Store = Failures(inbox, self.calls)
        else:
            self._policy = Deferring()
            self.store = Deferrals(inbox, self.calls, queue, retry_for)
        self.attempt = Attempt(inbox, self.calls, self.store, self.reporter, runtime)

    async def prepare_subscription(self, is_partitioned: bool) -> None:
        """Raises unless the loop can work."""
        await self.check(is_partitioned)
        # The search for retries may not have recovered yet. The subscription would then end at once.
        self.calls.watchdog.raise_if_unable()

    async def check(self, is_partitioned: bool = False) -> None:
        """Raises unless the database is usable."""
        try:
            self.calls.watchdog.raise_if_in_trouble()
            await self.attempt.check()
            if is_partitioned:
                await self.startup.adopt_partitions()
        except CrowdedError:
            raise
        except Exception as error:
            self.reporter.status._set(self, "database", errors.explain(error))
            raise
        self.reporter.status._clear(self)
        await self.startup.warn_of_stranded()

    async def probe(self) -> None:
        """Lets an idle loop notice an outage before it is given messages."""
        try:
            with tracing.suppressed():
                await self.store.probe()
        except CrowdedError:
            pass
        except Exception as error:
            log.warning("cannot use the database: %s", errors.explain(error))
            self.reporter.status._set(self.reporter, "database", errors.explain(error))
        else:
            self.reporter.database_works()

    async def advance(self, jobs: list[Job], handler: AnyHandler, park: Park | None = None) -> None:
        """Performs the first job's steps until it is done or has to pause. The others share its attempt.

        A later job is stored or parked only in its own turn. It would otherwise overtake the earlier
        messages of its aggregate, which were rolled back with it.

        If a handler's error asks the program to exit, it is recorded like any other, and then raised.
        """
        job, exit_request = jobs[0], None
        job.tried = True
        if job.step.action == "wait":
            for reached, result in await self._attempt_in_turn(jobs, handler):
                self.decide(reached, result, time.monotonic())
                exit_request = result.exit
                # The job gets no turn of its own, so it is stored now unless it would overtake another.
                if exit_request and all(it.key != reached.key for it in jobs[: jobs.index(reached)]):
                    job = reached
        if job.step.action == "store":
            self.decide(job, await self._save(job), time.monotonic())
        if job.step.action == "park":
            self.decide(job, await self._park(job, park), time.monotonic())
        if exit_request:
            if job.result.kind == "rejected":
                await self.attempt.note_crash(job)  # The caller learns of the rejection at the next delivery.
            raise exit_request

    def decide(self, job: Job, result: Result, now: float) -> None:
        """Asks the policy for the job's next step, and reports the result."""
        job.result = result
        job.step = self._policy.next(job.step, job.history, result, now)
        job.due = now + jittered(job.step.pause)
        self.reporter.report(job)

    async def abandon(self, jobs: list[Job]) -> None:
        """Gives up unfinished jobs, so that a shutdown is not counted as a crash."""
        try:
            for job in jobs:
                await self.store.cancel_note(job)
                if job.taken and not job.done:
                    self.decide(job, Result("interrupted"), time.monotonic())
                    self.decide(job, await self.store.save(job), time.monotonic())
        except Exception as error:
            log.warning("the shutdown may count as an attempt: %s", errors.explain(error))

    async def _attempt_in_turn(self, jobs: list[Job], handler: AnyHandler) -> list[tuple[Job, Result]]:
        job = jobs[0]
        if job.taken:  # A retry has entered the gate before it was taken.
            return await self.attempt.run(jobs, handler)
        try:
            return await self.attempt.run(jobs, handler) if await self.gate.enter(job, job.alone) else []
        finally:
            self.gate.leave(job)

    async def _save(self, job: Job) -> Result:
        try:
            return await self.store.save(job)
        except Exception as error:
            return _unsaved(error)

    async def _park(self, job: Job, park: Park | None) -> Result:
        try:
            # Any other message has set the baseline with its failure, or does not need one.
            if job.step.cause.kind == "invalid":
                await self.store.set_baseline(job)
        except Exception as error:
            return _unsaved(error)
        if park is None:
            return Result("rejected")
        try:
            await park(job)
        except Exception as error:
            return Result("unparkable", describe(error), error)
        return Result("parked")


def _unsaved(error: Exception) -> Result:
    if isinstance(error, CrowdedError):
        return Result("crowded", str(error), error)
    is_locked = errors.is_conflict(error) or errors.sqlstate(error) == "55P03"
    return Result("locked" if is_locked else "outage", errors.explain(error), error)
