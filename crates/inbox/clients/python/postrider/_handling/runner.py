"""Performs the steps that the policy chooses. The consumer loops and the processors share it.

The code is asynchronous so that both APIs can use it. With a blocking database it never suspends.
"""

import time
from datetime import timedelta

from .._database import errors
from .._database.adapters import AsyncDatabase
from .._model import Inbox, Limits, OnOutcome
from .._telemetry.log import log
from .._watchdog.calls import Calls
from .._watchdog.runtime import Runtime
from .._watchdog.watch import CrowdedError
from .attempt import Attempt
from .backoff import jittered
from .deferrals import Deferrals
from .garbage import Garbage
from .gate import Gate
from .job import Job
from .notes import Notes
from .policy import Policy
from .reporter import Reporter
from .result import Result
from .startup import Startup
from .transaction import AnyHandler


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
        self.startup = Startup(self.calls, inbox.consumer, queue)
        self.deferrals = Deferrals(inbox, self.calls, queue, retry_for)
        self._policy = Policy(limits.attempts)
        self._garbage = Garbage()
        self._notes = Notes(inbox, self.calls)
        self.attempt = Attempt(inbox, queue, self.calls, self._notes, self.reporter, runtime)
        self.attempt.is_attended = retry_for is not None

    def serve_loop(self, workers: int) -> None:
        """Prepares for a consumer loop, which runs its own retries."""
        self.attempt.is_attended = True
        self._policy.is_serial = workers == 1
        self.attempt.origin = self.attempt.origin._replace(is_serial=workers == 1)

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
        await self.warn_of_stranded()

    async def warn_of_stranded(self) -> None:
        await self.startup.warn_of_stranded(self.attempt.is_attended)

    async def advance(self, jobs: list[Job], handler: AnyHandler) -> None:
        """Performs the first job's steps until it is done or has to pause. The others share its attempt.

        A later job is stored only in its own turn. It would otherwise overtake the earlier
        messages of its aggregate, which were rolled back with it.

        If a handler's error asks the program to exit, it is recorded like any other, and then raised.
        """
        job, exit_request = jobs[0], None
        job.tried = True
        if job.step.action == "wait":
            self._garbage.collect_if_large()
            for reached, result in await self._attempt_in_turn(jobs, handler):
                self.decide(reached, result)
                exit_request = result.exit
                # The job gets no turn of its own, so it is stored now unless it would overtake another.
                if exit_request and all(it.key != reached.key for it in jobs[: jobs.index(reached)]):
                    job = reached
            if not all(it.done for it in jobs):
                self._garbage.add(jobs)
        if job.step.action == "store":
            self.decide(job, await self._save(job))
        if exit_request:
            if job.result.kind == "unattended":
                await self.attempt.note_crash(job)  # Nothing else would count the failure.
            raise exit_request

    def decide(self, job: Job, result: Result) -> None:
        """Asks the policy for the job's next step, and reports the result."""
        job.result = result
        job.step = self._policy.next(job.step, job.history, result)
        job.due = time.monotonic() + jittered(job.step.pause)
        self.reporter.report(job)

    async def abandon(self, jobs: list[Job]) -> None:
        """Gives up unfinished jobs, so that a shutdown is not counted as a crash."""
        try:
            for job in jobs:
                await self._notes.cancel(job)
                if job.taken and not job.done:
                    self.decide(job, Result("interrupted"))
                    self.decide(job, await self.deferrals.save(job))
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
            if self.attempt.is_attended:
                return await self.deferrals.save(job)
            if job.step.reason in ("failed", "poison"):
                await self._notes.set_baseline(job)
            await self._notes.cancel(job)
        except Exception as error:
            return _unsaved(error)
        return Result("unattended")


def _unsaved(error: Exception) -> Result:
    if isinstance(error, CrowdedError):
        return Result("crowded", str(error), error)
    is_locked = errors.is_conflict(error) or errors.sqlstate(error) == "55P03"
    return Result("locked" if is_locked else "outage", errors.explain(error), error)
