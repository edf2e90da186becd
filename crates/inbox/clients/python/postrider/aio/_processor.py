"""Runs a handler in an inbox transaction, through failures and database outages."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from .._attempts import HEARTBEAT, Attempts
from .._database import AsyncDatabase, require_database
from .._model import Inbox, Limits, Message, OnOutcome, Outcome, as_inbox
from .._scheduler import Job
from ._database import Pool

#: Writes through its second argument, which is a psycopg connection unless a `Database` supplies another.
#: It neither commits nor rolls back.
Handler = Callable[[Message, Any], Awaitable[object]]


class Processor:
    """Handles one message at a time, in call order, on its own connection or in those of `database`."""

    def __init__(
        self,
        inbox: Inbox | str,
        database_url: str | None = None,
        limits: Limits | None = None,
        *,
        database: AsyncDatabase | None = None,
        on_outcome: OnOutcome | None = None,
    ) -> None:
        if (database is None) == (database_url is None):
            raise TypeError("pass either database_url or database")
        self.inbox = as_inbox(inbox)
        self._database = database or Pool(database_url or "")
        require_database(self._database, "postrider.aio.sqlalchemy.Database or the like")
        self._attempts = Attempts(self.inbox, self._database, limits or Limits(), on_outcome)
        #: Whether the running attempts are being cancelled. `Task.cancelling` cannot tell, because on Python
        #: 3.11 it stays set after a failure in a handler's `TaskGroup`.
        self._stopping = False
        self._attempts.is_stopping = lambda: self._stopping
        self._lock = asyncio.Lock()
        self._watcher: asyncio.Task[None] | None = None

    async def process(self, message: Message, handler: Handler) -> Outcome:
        """Returns when the message may be acknowledged, or raises `RejectedError`.

        Waits for as long as the database is unusable, because a requeue would use up a delivery.
        """
        job = Job(message)
        async with self._lock:
            try:
                while True:
                    task = asyncio.create_task(self._attempt([job], handler))
                    try:
                        await asyncio.shield(task)
                    except asyncio.CancelledError:
                        await self._cancel({task})
                        raise
                    if job.rejection:
                        raise job.rejection
                    if job.outcome:
                        return job.outcome
                    await asyncio.sleep(job.due - time.monotonic())
            except asyncio.CancelledError:
                await self._abandon([job])
                raise

    async def check(self) -> None:
        """Raises unless the database accepts a claim. The trial claim is rolled back."""
        async with self._lock:
            await self._attempts.check()

    async def close(self) -> None:
        """Closes the processor's own connections, which rolls back an open transaction."""
        if self._watcher:
            self._watcher.cancel()
            await asyncio.wait([self._watcher])
        if isinstance(self._database, Pool):
            await self._database.close()

    async def _attempt(self, jobs: list[Job], handler: Handler) -> None:
        self._attempts.running[jobs[0]] = time.monotonic()
        if not self._watcher or self._watcher.done():
            self._watcher = asyncio.create_task(self._watch())
        try:
            await self._attempts.run(jobs, handler)
        finally:
            del self._attempts.running[jobs[0]]

    async def _cancel(self, tasks: set[asyncio.Task[None]]) -> None:
        """Cancels the tasks that run attempts, without counting that as a failure, and waits for them."""
        self._stopping = True
        try:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        finally:
            self._stopping = False

    async def _abandon(self, jobs: list[Job]) -> None:
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._attempts.abandon(jobs), 5)

    async def _watch(self) -> None:
        """Sends heartbeats during slow attempts. The task ends when the processor is idle."""
        while self._attempts.running:
            await asyncio.sleep(HEARTBEAT)
            if self._attempts.is_slow():
                await self._attempts.heartbeat()
