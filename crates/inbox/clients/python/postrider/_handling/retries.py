"""Runs the retries of deferred messages when they are due."""

import asyncio
import threading
import time
from collections.abc import Callable

from .._database.errors import explain
from .._telemetry import tracing
from .._telemetry.log import log
from .._watchdog.watch import CrowdedError
from .backoff import backoff
from .job import Job
from .runner import Runner
from .transaction import AnyHandler


class Retries:
    """Safe for concurrent use."""

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self._deferrals = runner.deferrals
        self._runtime = runner.runtime
        self._reporter = runner.reporter
        #: Held by the one idle worker that looks for due messages.
        self._polling = threading.Lock()
        self._outages = 0

    @property
    def database_works(self) -> bool:
        return not self._outages

    async def work(self, handler: AnyHandler) -> None:
        """One retry worker of a consumer loop. It runs until the loop stops."""
        polling = False

        def stop_polling() -> None:
            nonlocal polling
            if polling:
                polling = False
                self._polling.release()

        try:
            while not self._runtime.is_stopping():
                polling = polling or self._polling.acquire(blocking=False)
                if not polling:
                    await self._runtime.sleep(0.1)
                    continue
                await self.run_due(handler, stop_polling)
                polling = polling or self._polling.acquire(blocking=False)
                if polling:
                    await self._runtime.sleep(max(1, backoff(self._outages, 5)))
                else:
                    self._runtime.release()
        finally:
            stop_polling()
            self._runtime.release()

    async def run_due(self, handler: AnyHandler, on_taken: Callable[[], None] = lambda: None) -> int:
        """Runs retries until none is due or none can be taken, and returns their number."""
        self._runner.attempt.is_attended = True
        gate, holder = self._runner.gate, object()
        count, verdict = 0, "again"
        while verdict != "idle" and not self._runtime.is_stopping():
            alone = verdict == "alone"
            try:
                found = await self._take(alone) if await gate.enter(holder, alone) else "idle"
                if isinstance(found, Job):
                    on_taken()
                    await self._retry(found, handler, holder)
                    count += 1
                elif found == "slow":
                    await self._runner.calls.heartbeats.look_for_frozen()
                verdict = found if isinstance(found, str) else "again"
            finally:
                gate.leave(holder)
        return count

    async def _take(self, alone: bool) -> Job | str:
        try:
            with tracing.suppressed():
                found = await self._deferrals.take(alone)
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
        return found

    async def _retry(self, job: Job, handler: AnyHandler, holder: object) -> None:
        """Makes one attempt that counts, through conflicts and outages, and settles it."""
        try:
            while not (job.done or self._runtime.is_stopping()):
                if (pause := job.due - time.monotonic()) > 0:
                    await self._runtime.sleep(pause)
                elif await self._runner.gate.enter(holder, job.alone):
                    await self._runner.advance([job], handler)
        except asyncio.CancelledError, KeyboardInterrupt:
            await self._runtime.clean_up(self._runner.abandon([job]))
            raise
        if not job.done:
            await self._runtime.clean_up(self._runner.abandon([job]))
