"""Runs a handler in an inbox transaction, through failures and database outages."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from datetime import timedelta
from typing import Any, TypeVar

from .._calls import HEARTBEAT
from .._database import AsyncDatabase, require_database
from .._deferrals import Deferrals
from .._due import Retries
from .._job import Job
from .._model import Inbox, Limits, Message, OnOutcome, Outcome, as_inbox, with_original_route
from .._runner import Runner
from .._runtime import Runtime
from ._database import Pool

#: Writes through its second argument, which is a psycopg connection unless a `Database` supplies another.
#: It neither commits nor rolls back.
Handler = Callable[[Message, Any], Awaitable[object]]

_T = TypeVar("_T")


class Processor:
    """Handles one message at a time, in call order, on its own connection or in those of `database`.

    With `retry_for`, a message that fails is stored, and `run_due` retries it. `queue` says whose retries
    those are, and defaults to the inbox's source.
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
        self.inbox = as_inbox(inbox)
        self._database = database or Pool(database_url or "")
        require_database(self._database, "postrider.aio.sqlalchemy.Database or the like")
        self._runtime = _Tasks(self)
        self._runner = runner = Runner(
            self.inbox, self._database, limits or Limits(), on_outcome, self._runtime, retry_for, queue
        )
        self._due = Retries(runner, runner.store) if isinstance(runner.store, Deferrals) else None
        self._lock = asyncio.Lock()
        self._watcher: asyncio.Task[None] | None = None

    async def process(self, message: Message, handler: Handler) -> Outcome:
        """Returns when the message may be acknowledged, or raises `RejectedError`.

        Waits for as long as the database is unusable, because a requeue would use up a delivery. With
        `retry_for`, it returns "deferred" instead of raising or waiting for a retry.
        """
        job = Job(with_original_route(message))
        async with self._lock:
            try:
                while True:
                    await self._in_task(self._runner.advance([job], handler))
                    if job.done:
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
        return await self._in_task(self._retries.run_due(handler))

    async def check(self) -> None:
        """Raises unless the database accepts a claim. The trial claim is rolled back."""
        async with self._lock:
            await self._runner.attempt.check()

    async def close(self) -> None:
        """Closes the processor's own connections, which rolls back an open transaction."""
        if self._watcher:
            self._watcher.cancel()
            await asyncio.wait([self._watcher])
        if isinstance(self._database, Pool):
            await self._database.close()

    @property
    def _retries(self) -> Retries:
        if not self._due:
            raise RuntimeError("this processor has no retries to run: create it with retry_for")
        return self._due

    async def _in_task(self, work: Coroutine[Any, Any, _T]) -> _T:
        """Runs attempts in a task of their own, so that they can tell the caller's cancellation."""
        task = asyncio.create_task(work)
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            await self._cancel({task})
            raise

    async def _cancel(self, tasks: set[asyncio.Task[Any]]) -> None:
        """Cancels the tasks that run attempts, without counting that as a failure, and waits for them."""
        self._runtime.cancellations += 1
        try:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        finally:
            self._runtime.cancellations -= 1

    async def _abandon(self, jobs: list[Job]) -> None:
        await self._runtime.clean_up(self._runner.abandon(jobs))

    def _start_watching(self) -> None:
        if not self._watcher or self._watcher.done():
            self._watcher = asyncio.create_task(self._watch())

    async def _watch(self) -> None:
        """Sends heartbeats during slow attempts. The task ends when the processor is idle."""
        while self._runner.calls.running:
            await asyncio.sleep(HEARTBEAT)
            if self._runner.calls.is_slow():
                await self._runner.calls.heartbeat()


class _Tasks(Runtime):
    def __init__(self, processor: Processor) -> None:
        self._processor = processor
        #: How many callers are cancelling their attempts. `Task.cancelling` cannot tell, because on Python
        #: 3.11 it stays set after a failure in a handler's `TaskGroup`.
        self.cancellations = 0

    def is_stopping(self) -> bool:
        return self.cancellations > 0

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def clean_up(self, work: Awaitable[object]) -> None:
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(work, 5)

    def start_heartbeats(self) -> None:
        self._processor._start_watching()
