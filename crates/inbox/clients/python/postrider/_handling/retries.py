"""Runs the retries of deferred messages when they are due."""

import asyncio
import threading
import time
from functools import partial

from .._database.errors import explain
from .._deadlines.runtime import Background
from .._deadlines.watch import CrowdedError
from .._telemetry import tracing
from .._telemetry.log import log
from .backoff import backoff
from .job import Job
from .relief import Relief
from .runner import Runner


class Retries:
    """The retry workers of a loop or a processor. They run until their runtime has ended."""

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self._runtime = runner.runtime
        self._reporter = runner.reporter
        self._workers: dict[Relief, Background | None] = {}
        self._starting = threading.Lock()
        #: Held by the one idle worker that looks for due messages.
        self._polling = threading.Lock()
        self._outages = 0

    def start(self, count: int = 1) -> None:
        """Starts the workers, unless they are running."""
        with self._starting:
            for _ in range(count - len(self.workers())):
                self._start_worker([])

    def workers(self) -> list[Background]:
        """The threads or tasks that are running, except for those that have been replaced."""
        return [it for it in list(self._workers.values()) if it and not it.done()]

    def _start_worker(self, unfinished: list[Job]) -> None:
        def replace(jobs: list[Job]) -> None:
            self._start_worker(list(jobs))
            del self._workers[relief]

        relief = Relief(replace)
        self._workers[relief] = self._runtime.spawn(
            "postrider-retry", partial(self._work, relief, unfinished)
        )

    async def _work(self, relief: Relief, unfinished: list[Job]) -> None:
        async def take_turn() -> None:
            holder = object()
            if job := unfinished.pop() if unfinished else await self._wait_for_job(holder):
                await self._retry(job, relief, holder)

        while not relief.has_started and (unfinished or not self._runtime.has_ended()):
            error = await self._runtime.supervise(take_turn)
            if error is not None and not self._runtime.has_ended():
                log.warning("a retry worker was interrupted, and starts again: %r", error)
                await self._runtime.sleep(1)
        self._runtime.release()

    async def _wait_for_job(self, holder: object) -> Job | None:
        """Returns None at a shutdown. With a job, `holder` has entered the gate."""
        if not self._polling.acquire(blocking=False):
            self._runtime.release()
            while not self._polling.acquire(blocking=False):
                if self._runtime.has_ended():
                    return None
                await self._runtime.sleep(0.1)
        gate = self._runner.gate
        found: Job | str = "again"
        try:
            while not self._runtime.has_ended():
                alone = found == "alone"
                can_take = not self._runtime.is_stopping() and await gate.enter(holder, alone)
                found = await self._take(alone) if can_take else "idle"
                if isinstance(found, Job):
                    return found
                gate.leave(holder)
                if found == "idle":
                    await self._runtime.sleep(max(1, backoff(self._outages, 5)))
            return None
        except BaseException:
            gate.leave(holder)
            raise
        finally:
            self._polling.release()

    async def _take(self, alone: bool) -> Job | str:
        try:
            with tracing.suppressed():
                found = await self._runner.deferrals.take(alone)
        except CrowdedError:
            self._reporter.status._clear(self)
            return "idle"
        except Exception as error:
            log.warning("cannot look for due retries: %s", explain(error))
            self._reporter.status._set(self, "database", explain(error))
            self._outages += 1
            return "idle"
        self._reporter.status._clear(self)
        self._outages = 0
        if found == "idle":
            with tracing.suppressed():
                await self._runner.startup.warn_of_stranded()
        return found

    async def _retry(self, job: Job, relief: Relief, holder: object) -> None:
        """Makes one attempt that counts, through conflicts and outages, and settles it."""
        runner = self._runner
        try:
            while job.timed_out or not (job.done or self._runtime.is_stopping()):
                if (pause := job.due - time.monotonic()) > 0:
                    await self._runtime.sleep(pause)
                else:
                    await runner.advance([job], relief, holder)
                    if relief.has_started:
                        return
            if not job.done:
                await self._runtime.clean_up(runner.abandon([job]))
        except asyncio.CancelledError, KeyboardInterrupt:
            if not relief.has_started:
                await self._runtime.clean_up(runner.abandon([job]))
            raise
        finally:
            runner.gate.leave(holder)
