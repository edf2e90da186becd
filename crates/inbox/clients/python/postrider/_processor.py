"""Runs a handler in an inbox transaction, through failures and database outages."""

import inspect
import threading
import time
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any, TypeVar

from ._calls import HEARTBEAT
from ._database import Database, Pool, Transaction, require_database
from ._deferrals import Deferrals
from ._due import Retries
from ._job import Job
from ._model import Inbox, Limits, Message, OnOutcome, Outcome, as_inbox, with_original_route
from ._runner import Park, Runner
from ._runtime import Runtime
from ._transaction import AnyHandler

#: Writes through its second argument, which is a psycopg connection unless a `Database` supplies another.
#: It neither commits nor rolls back.
Handler = Callable[[Message, Any], object]

_T = TypeVar("_T")


class Processor:
    """Handles one message at a time, on its own connection or in the transactions of `database`.

    With `retry_for`, a message that fails is stored, and `run_due` retries it. `queue` says whose retries
    those are, and defaults to the inbox's source.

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
        retry_for: timedelta | None = None,
        queue: str | None = None,
    ) -> None:
        if (database is None) == (database_url is None):
            raise TypeError("pass either database_url or database")
        self.inbox = as_inbox(inbox)
        self._database = database or Pool(database_url or "")
        require_database(
            self._database, "postrider.django.Database, postrider.sqlalchemy.Database or the like"
        )
        self._stop = stop or threading.Event()
        self._runtime = _Threads(self, self._stop)
        self._runner = runner = Runner(
            self.inbox,
            _Awaitable(self._database),
            limits or Limits(),
            on_outcome,
            self._runtime,
            retry_for,
            queue,
        )
        self._due = Retries(runner, runner.store) if isinstance(runner.store, Deferrals) else None
        self._lock = threading.Lock()
        self._watching = threading.Lock()

    def process(self, message: Message, handler: Handler) -> Outcome:
        """Returns when the message may be acknowledged, or raises `RejectedError`.

        Waits for as long as the database is unusable, because a requeue would use up a delivery. With
        `retry_for`, it returns "deferred" instead of raising or waiting for a retry.
        """
        job = Job(with_original_route(message))
        with self._lock:
            while True:
                self._advance([job], handler)
                if job.done:
                    return job.verdict()
                if self._stop.wait(job.due - time.monotonic()):
                    self._abandon([job])
                    raise InterruptedError("the processor was stopped")

    def run_due(self, handler: Handler) -> int:
        """Runs the retries that are due, one after another, and returns their number.

        Call it about once a second. It can run at the same time as `process`. If the database is unusable,
        it logs a warning and returns, unless it has begun a retry.
        """
        return _complete(self._retries.run_due(_as_async(handler)))

    def check(self) -> None:
        """Raises unless the database accepts a claim. The trial claim is rolled back."""
        with self._lock:
            _complete(self._runner.attempt.check())

    def close(self) -> None:
        """Closes the processor's own connections, which rolls back an open transaction."""
        if isinstance(self._database, Pool):
            self._database.close()

    @property
    def _retries(self) -> Retries:
        if not self._due:
            raise RuntimeError("this processor has no retries to run: create it with retry_for")
        return self._due

    def _advance(self, jobs: list[Job], handler: Handler, park: Park | None = None) -> None:
        _complete(self._runner.advance(jobs, _as_async(handler), park))

    def _work_on_retries(self, handler: Handler) -> None:
        _complete(self._retries.work(_as_async(handler)))

    def _abandon(self, jobs: list[Job]) -> None:
        _complete(self._runner.abandon(jobs))

    def _start_watching(self) -> None:
        if self._watching.acquire(blocking=False):
            threading.Thread(target=self._watch, name="postrider-heartbeat", daemon=True).start()

    def _watch(self) -> None:
        """Sends heartbeats during slow attempts. The thread ends when the processor is idle."""
        try:
            while True:
                time.sleep(HEARTBEAT)
                if not self._runner.calls.running:
                    break
                if self._runner.calls.is_slow():
                    _complete(self._runner.calls.heartbeat())
            self._database.release()
        finally:
            self._watching.release()
        if self._runner.calls.running:
            self._start_watching()


class _Threads(Runtime):
    def __init__(self, processor: Processor, stop: threading.Event) -> None:
        # A cycle would keep the connections of a dropped processor open.
        self._processor = weakref.proxy(processor)
        self._stop = stop
        #: Set when a consumer loop ends for another reason than `stop`, which belongs to the caller.
        self.ended = False

    def is_stopping(self) -> bool:
        return self.ended or self._stop.is_set()

    async def sleep(self, seconds: float) -> None:
        self._stop.wait(seconds)

    def start_heartbeats(self) -> None:
        self._processor._start_watching()

    def release(self) -> None:
        self._processor._database.release()


def _as_async(handler: Handler) -> AnyHandler:
    async def call(message: Message, argument: object) -> None:
        result = handler(message, argument)
        if inspect.isawaitable(result):
            raise TypeError("the handler is asynchronous and did not run: use postrider.aio")
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise TypeError("the handler returned a generator, which did not run: remove the yield")

    return call


def _complete(coroutine: Coroutine[Any, Any, _T]) -> _T:
    """Runs a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: _T = end.value
        return result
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
