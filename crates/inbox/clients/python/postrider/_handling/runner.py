"""Performs the steps that the policy chooses. The consumer loops and the processors share it.

The code is asynchronous so that both APIs can use it. With a blocking database it never suspends.
"""

import time
from contextlib import suppress
from datetime import timedelta

from .._database import errors, frames
from .._database.adapters import AsyncDatabase
from .._deadlines.calls import Calls
from .._deadlines.runtime import Runtime
from .._deadlines.watch import CrowdedError
from .._model import Inbox, Limits, OnOutcome, asks_to_exit
from .._telemetry.log import log
from .attempt import Attempt
from .backoff import jittered
from .deferrals import Deferrals
from .gate import Gate
from .job import Job
from .notes import Notes
from .policy import Policy
from .relief import Relief
from .reporter import Reporter
from .result import Result
from .startup import Startup
from .transaction import AnyHandler


class Runner:
    """Safe for concurrent use, as long as each job has one caller at a time."""

    def __init__(
        self,
        inbox: Inbox,
        handler: AnyHandler,
        database: AsyncDatabase,
        limits: Limits,
        on_outcome: OnOutcome | None,
        runtime: Runtime,
        retry_for: timedelta | None = None,
        queue: str | None = None,
    ) -> None:
        self._handler = handler
        self.runtime = runtime
        self.gate = Gate(runtime)
        self.reporter = Reporter(inbox.consumer, queue or "", on_outcome)
        self.calls = Calls(database, limits, runtime, lambda: self.reporter.status)
        queue = inbox.source if queue is None else queue
        self.startup = Startup(self.calls, inbox.consumer, queue)
        self.deferrals = Deferrals(inbox, self.calls, queue, retry_for)
        self._policy = Policy(limits.attempts)
        self._notes = Notes(inbox, self.calls)
        self.attempt = Attempt(inbox, queue, self.calls, self._notes, self.reporter, runtime)

    def serve_loop(self, workers: int) -> None:
        """Prepares for a consumer loop. A processor is like one that has a single worker."""
        self.calls.patrol.workers = workers
        self._policy.is_serial = self.deferrals.is_serial = workers == 1
        self.attempt.origin = self.attempt.origin._replace(is_serial=workers == 1)

    async def prepare_subscription(self, is_partitioned: bool) -> None:
        """Raises unless the loop can work."""
        await self.check(is_partitioned)
        # The search for retries may not have recovered yet. The subscription would then end at once.
        self.calls.patrol.raise_if_unable()

    async def check(self, is_partitioned: bool = False) -> None:
        """Raises unless the database is usable."""
        try:
            self.calls.patrol.raise_if_in_trouble()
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

    async def advance(self, jobs: list[Job], relief: Relief | None = None, holder: object = None) -> None:
        """Performs the first job's steps until it is done or has to pause. The others share its attempt.

        A later job is stored only in its own turn. It would otherwise overtake the earlier
        messages of its aggregate, which were rolled back with it.

        If a handler's error asks the program to exit, it is recorded like any other, and then raised.
        If a handler times out, `relief` starts a worker that calls this method again. A retry passes the
        `holder` that has entered the gate, and leaves the gate itself.
        """
        job, exit_request = jobs[0], None
        if job.step.action == "wait":
            results = await self._attempt_in_turn(jobs, relief, holder or object())
            if relief and relief.has_started:
                return
            for reached, result in results:
                if result.kind == "timed_out":
                    reached.seconds = self.calls.limits.handler_timeout
                self.decide(reached, result)
                exit_request = result.exit
                # The job gets no turn of its own, so it is stored now unless it would overtake another.
                if exit_request and all(it.key != reached.key for it in jobs[: jobs.index(reached)]):
                    job = reached
        if job.step.action == "store":
            self.decide(job, await self._save(job))
        if exit_request:
            raise exit_request

    async def try_once(self, job: Job) -> Result:
        """Makes the single attempt of a test, which stores no message and counts no crash."""
        job.noted = True
        ((_, result),) = await self.attempt.run([job], self._handler, lambda _: None)
        if result.kind in ("failed", "poison"):
            with suppress(Exception):
                await self._notes.set_baseline(job)
        self.decide(job, result)
        return result

    def decide(self, job: Job, result: Result) -> None:
        """Asks the policy for the job's next step, and reports the result."""
        job.result, job.tried = result, True
        job.step = self._policy.next(job.step, job.history, result)
        job.due = time.monotonic() + jittered(job.step.pause)
        self.reporter.report(job)
        if job.done and (error := job.step.cause.error) and not asks_to_exit(error):
            # The frames refer to the message, in cycles that Python's collector would find only much later.
            frames.release_all(error)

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

    async def _attempt_in_turn(
        self, jobs: list[Job], relief: Relief | None, holder: object
    ) -> list[tuple[Job, Result]]:
        job, is_retry = jobs[0], jobs[0].taken is not None
        if timed_out := job.timed_out:
            job.timed_out = None
            return [timed_out]

        def on_timeout(failure: tuple[Job, Result]) -> None:
            self.gate.leave(holder)
            if relief:
                job.timed_out = failure
                relief.start(jobs)
            else:
                log.warning("%s: %s", failure[0].message.id, failure[1].text)

        try:
            has_turn = await self.gate.enter(holder, job.alone)
            return await self.attempt.run(jobs, self._handler, on_timeout) if has_turn else []
        finally:
            if not is_retry:
                self.gate.leave(holder)

    async def _save(self, job: Job) -> Result:
        try:
            return await self.deferrals.save(job)
        except Exception as error:
            return _unsaved(error)


def _unsaved(error: Exception) -> Result:
    if isinstance(error, CrowdedError):
        return Result("crowded", str(error), error)
    is_locked = errors.is_conflict(error) or errors.sqlstate(error) == "55P03"
    return Result("locked" if is_locked else "outage", errors.explain(error), error)
