"""Runs a handler in an inbox transaction, through failures and database outages."""

import inspect
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from typing import Any

from ._attempts import HEARTBEAT, Attempts
from ._database import Database, Pool, Transaction, require_database
from ._model import Inbox, Limits, Message, OnOutcome, Outcome, as_inbox
from ._scheduler import Job

#: Writes through its second argument, which is a psycopg connection unless a `Database` supplies another.
#: It neither commits nor rolls back.
Handler = Callable[[Message, Any], object]


class Processor:
    """Handles one message at a time, on its own connection or in the transactions of `database`.

    Once `stop` is set, `process` raises `InterruptedError` instead of waiting for a retry.
    """

    def __init__(
        self,
        inbox: Inbox | str,
        database_url: str | None = None,
        limits: Limits | None = None,
        stop: threading.Event | None = None,
        *,
        database: Database | None = None,
        on_outcome: OnOutcome | None = None,
    ) -> None:
        if (database is None) == (database_url is None):
            raise TypeError("pass either database_url or database")
        self.inbox = as_inbox(inbox)
        self._database = database or Pool(database_url or "")
        require_database(
            self._database, "postrider.django.Database, postrider.sqlalchemy.Database or the like"
        )
        self._attempts = Attempts(self.inbox, _Awaitable(self._database), limits or Limits(), on_outcome)
        self._stop = stop or threading.Event()
        self._attempts.is_stopping = self._stop.is_set
        self._lock = threading.Lock()
        self._watching = threading.Lock()

    def process(self, message: Message, handler: Handler) -> Outcome:
        """Returns when the message may be acknowledged, or raises `RejectedError`.

        Waits for as long as the database is unusable, because a requeue would use up a delivery.
        """
        job = Job(message)
        with self._lock:
            while True:
                self._attempt([job], handler)
                if job.rejection:
                    raise job.rejection
                if job.outcome:
                    return job.outcome
                if self._stop.wait(job.due - time.monotonic()):
                    self._abandon([job])
                    raise InterruptedError("the processor was stopped")

    def check(self) -> None:
        """Raises unless the database accepts a claim. The trial claim is rolled back."""
        with self._lock:
            _complete(self._attempts.check())

    def close(self) -> None:
        """Closes the processor's own connections, which rolls back an open transaction."""
        if isinstance(self._database, Pool):
            self._database.close()

    def _attempt(self, jobs: list[Job], handler: Handler) -> None:
        async def call(message: Message, argument: object) -> None:
            result = handler(message, argument)
            if inspect.isawaitable(result):
                raise TypeError("the handler is asynchronous and did not run: use postrider.aio")
            if inspect.isgenerator(result) or inspect.isasyncgen(result):
                raise TypeError("the handler returned a generator, which did not run: remove the yield")

        self._attempts.running[jobs[0]] = time.monotonic()
        self._start_watching()
        try:
            _complete(self._attempts.run(jobs, call))
        finally:
            del self._attempts.running[jobs[0]]

    def _abandon(self, jobs: list[Job]) -> None:
        _complete(self._attempts.abandon(jobs))

    def _start_watching(self) -> None:
        if self._watching.acquire(blocking=False):
            threading.Thread(target=self._watch, name="postrider-heartbeat", daemon=True).start()

    def _watch(self) -> None:
        """Sends heartbeats during slow attempts. The thread ends when the processor is idle."""
        try:
            while True:
                time.sleep(HEARTBEAT)
                if not self._attempts.running:
                    break
                if self._attempts.is_slow():
                    _complete(self._attempts.heartbeat())
            self._database.release()
        finally:
            self._watching.release()
        if self._attempts.running:
            self._start_watching()


def _complete(coroutine: Coroutine[Any, Any, None]) -> None:
    """Runs a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration:
        return
    raise AssertionError("a blocking call was suspended")


class _Awaitable:
    """Presents a blocking database as an asynchronous one."""

    def __init__(self, database: Database) -> None:
        self._database = database

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator["_AwaitableTransaction"]:
        with self._database.transaction() as transaction:
            yield _AwaitableTransaction(transaction)


class _AwaitableTransaction:
    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction
        self._accepts_commit = getattr(transaction, "_accepts_commit", False)
        self._single_statements = getattr(transaction, "_single_statements", False)

    async def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        return self._transaction.fetch(query, parameters, setup)

    async def autocommits(self) -> bool:
        return self._transaction.autocommits()

    @asynccontextmanager
    async def for_handler(self) -> AsyncIterator[Any]:
        with self._transaction.for_handler() as argument:
            yield argument
