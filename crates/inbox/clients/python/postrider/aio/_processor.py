"""Runs a handler in an inbox transaction, through failures and database outages."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from datetime import timedelta
from typing import Any

from .._database.adapters import AsyncDatabase, require_database
from .._forks import PerProcess
from .._handling.job import Job
from .._handling.retries import Retries
from .._handling.runner import Runner
from .._model import Inbox, Limits, Message, OnOutcome, Outcome, as_inbox
from .._route import with_original_route
from .._watchdog.runtime import Runtime, Work
from .._watchdog.watch import Watch
from ._database import Pool

#: Writes through its second argument, which is a psycopg connection unless a `Database` supplies another.
#: It neither commits nor rolls back.
Handler = Callable[[Message, Any], Awaitable[object]]


class Processor:
    """Handles one message at a time, in call order, on its own connection or in those of `database`.

    A message that fails is stored, and `run_due` retries it for `retry_for`, which defaults to three days.
    `queue` says whose retries those are, and defaults to the inbox's source.

    Nothing is stored until `run_due` has been called, unless `retry_for` is given. Until then, `process`
    retries a failed message itself, and raises `RejectedError` for one that cannot be handled.
    """

    def __init__(
        self,
        inbox: Inbox | str,
        database_url: str | None = None,
        limits: Limits | None = None,
        *,
        database: AsyncDatabase | None = None,
        on_outcome: OnOutcome | None = None,
        retry_for: timedelta | None = None,
        queue: str | None = None,
    ) -> None:
        if (database is None) == (database_url is None):
            raise TypeError("pass either database_url or database")
        if database is not None:
            require_database(database, "postrider.aio.sqlalchemy.Database or the like")
        self.inbox = named = as_inbox(inbox)

        def new_state() -> _State:
            chosen, runtime = database or Pool(database_url or ""), _Tasks()
            runner = Runner(named, chosen, limits or Limits(), on_outcome, runtime, retry_for, queue)
            return _State(chosen, runtime, runner)

        self._state = PerProcess(new_state)

    async def process(self, message: Message, handler: Handler) -> Outcome:
        """Returns when the message may be acknowledged, or raises `RejectedError`.

        Waits for as long as the database is unusable, because a requeue would use up a delivery.
        """
        job = Job(with_original_route(message))
        async with self._state.get().lock:
            try:
                while True:
                    await self._in_task(self._runner.advance([job], handler))
                    if job.done:
                        await self._warn_of_stranded()
                        return job.verdict()
                    await asyncio.sleep(job.due - time.monotonic())
            except asyncio.CancelledError:
                await self._abandon([job])
                raise

    async def run_due(self, handler: Handler) -> int:
        """Runs the retries that are due, one after another, and returns their number.

        Call it about once a second. It can run at the same time as `process`. If the database is unusable,
        it logs a warning and returns, unless it has begun a retry.
        """
        count = await self._in_task(self._retries.run_due(handler))
        if self._retries.database_works:
            await self._warn_of_stranded()
        return count

    async def check(self) -> None:
        """Raises unless the database accepts a claim. The trial claim is rolled back."""
        async with self._state.get().lock:
            await self._in_task(self._runner.check())

    async def close(self) -> None:
        """Closes the processor's own connections, which rolls back an open transaction."""
        state = self._state.get()
        state.runner.calls.watchdog.close()
        # A driver can turn a cancellation into another wait, or into an error that a heartbeat survives.
        while tasks := {task for task in state.runtime.background if not task.done()}:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=0.5)
        if isinstance(state.database, Pool):
            await state.database.close()

    @property
    def _runner(self) -> Runner:
        return self._state.get().runner

    @property
    def _runtime(self) -> _Tasks:
        return self._state.get().runtime

    @property
    def _retries(self) -> Retries:
        return self._state.get().retries

    async def _warn_of_stranded(self) -> None:
        if not self._runner.startup.has_looked:
            await self._in_task(self._runner.warn_of_stranded())

    async def _in_task[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Runs attempts in a task of their own, so that they can tell the caller's cancellation."""
        task = asyncio.create_task(work)
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            await self._cancel({task})
            raise

    async def _cancel(self, tasks: set[asyncio.Task[Any]]) -> None:
        """Cancels the tasks that run attempts, without counting that as a failure, and waits for them."""
        if all(task.done() for task in tasks):
            return
        self._runtime.cancellations += 1
        try:
            watchdog, committing = self._runner.calls.watchdog, set()
            try:
                await watchdog.finish_commits()
                committing = {watch.caller for watch in watchdog.commits()}
            finally:
                for task in tasks - committing:
                    task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        finally:
            self._runtime.cancellations -= 1

    async def _abandon(self, jobs: list[Job]) -> None:
        await self._runtime.clean_up(self._runner.abandon(jobs))


class _State:
    """The parts of a processor that a forked process must not share."""

    def __init__(self, database: AsyncDatabase, runtime: _Tasks, runner: Runner) -> None:
        self.database = database
        self.runtime = runtime
        self.runner = runner
        self.retries = Retries(runner)
        self.lock = asyncio.Lock()


class _Tasks(Runtime):
    idle_timeout = 20

    def __init__(self) -> None:
        self.background: set[asyncio.Task[None]] = set()
        #: How many callers are cancelling their attempts. `Task.cancelling` cannot tell, because it also
        #: counts the cancellations by the watchdog and by a handler.
        self.cancellations = 0

    def is_stopping(self) -> bool:
        return self.cancellations > 0

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def clean_up(self, work: Awaitable[object]) -> None:
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(work, 5)

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def spawn(self, name: str, work: Work) -> asyncio.Task[None]:
        task = asyncio.create_task(work(), name=name)
        self.background.add(task)
        task.add_done_callback(self.background.discard)
        return task

    def caller(self) -> object:
        return asyncio.current_task()

    def interrupt(self, watch: Watch) -> bool:
        if watch.phase == "commit":  # See `Watchdog.finish_commits`.
            return False
        watch.cancellations += 1
        return bool(watch.caller.cancel())
