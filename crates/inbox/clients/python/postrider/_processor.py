"""Runs a handler in an inbox transaction, through failures and database outages."""

import inspect
import os
import threading
import time
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

from ._database import drivers
from ._database.adapters import (
    Database,
    Pool,
    Transaction,
    has_library_cleanup,
    library_cleanup,
    require_database,
)
from ._forks import PerProcess
from ._handling.job import Job
from ._handling.retries import Retries
from ._handling.runner import Runner
from ._handling.transaction import AnyHandler
from ._model import Inbox, Limits, Message, OnOutcome, Outcome, as_inbox
from ._route import with_original_route
from ._watchdog.runtime import Runtime, Work
from ._watchdog.watch import Watch

#: Writes through its second argument, which is a psycopg connection unless a `Database` supplies another.
#: It neither commits nor rolls back.
Handler = Callable[[Message, Any], object]


#: The seconds for which `close` waits for a heartbeat. One that is still connecting cannot be interrupted.
_HEARTBEAT_WAIT = 1


class Processor:
    """Handles one message at a time, on its own connection or in the transactions of `database`.

    A message that fails is stored, and `run_due` retries it for `retry_for`, which defaults to three days.
    `queue` says whose retries those are, and defaults to the inbox's source.

    Nothing is stored until `run_due` has been called, unless `retry_for` is given. Until then, `process`
    retries a failed message itself, and raises `RejectedError` for one that cannot be handled.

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
        if database is not None:
            require_database(database, "postrider.django.Database, postrider.sqlalchemy.Database or the like")
        self.inbox = named = as_inbox(inbox)
        self._stop = stopped = stop or threading.Event()

        def new_state() -> _State:
            chosen = database or Pool(database_url or "")
            runtime = _Threads(chosen, stopped)
            runner = Runner(
                named, _Awaitable(chosen), limits or Limits(), on_outcome, runtime, retry_for, queue
            )
            return _State(chosen, runtime, runner)

        self._state = PerProcess(new_state)

    def process(self, message: Message, handler: Handler) -> Outcome:
        """Returns when the message may be acknowledged, or raises `RejectedError`.

        Waits for as long as the database is unusable, because a requeue would use up a delivery.
        """
        job = Job(with_original_route(message))
        with self._state.get().lock:
            while True:
                self._advance([job], handler)
                if job.done:
                    _complete(self._runner.warn_of_stranded())
                    return job.verdict()
                if self._stop.wait(job.due - time.monotonic()):
                    self._abandon([job])
                    raise InterruptedError("the processor was stopped")

    def run_due(self, handler: Handler) -> int:
        """Runs the retries that are due, one after another, and returns their number.

        Call it about once a second. It can run at the same time as `process`. If the database is unusable,
        it logs a warning and returns, unless it has begun a retry.
        """
        count = _complete(self._retries.run_due(_as_async(handler)))
        if self._retries.database_works:
            _complete(self._runner.warn_of_stranded())
        return count

    def check(self) -> None:
        """Raises unless the database accepts a claim. The trial claim is rolled back."""
        with self._state.get().lock:
            _complete(self._runner.check())

    def close(self) -> None:
        """Closes the processor's own connections, which rolls back an open transaction."""
        state = self._state.get()
        state.runner.calls.watchdog.close()
        state.runner.calls.heartbeats.idle.wait(_HEARTBEAT_WAIT)
        if isinstance(state.database, Pool):
            state.database.close()

    @property
    def _runner(self) -> Runner:
        return self._state.get().runner

    @property
    def _runtime(self) -> _Threads:
        return self._state.get().runtime

    @property
    def _retries(self) -> Retries:
        return self._state.get().retries

    def _advance(self, jobs: list[Job], handler: Handler) -> None:
        _complete(self._runner.advance(jobs, _as_async(handler)))

    def _work_on_retries(self, handler: Handler) -> None:
        _complete(self._retries.work(_as_async(handler)))

    def _abandon(self, jobs: list[Job]) -> None:
        _complete(self._runner.abandon(jobs))


class _State:
    """The parts of a processor that a forked process must not share."""

    def __init__(self, database: Database, runtime: _Threads, runner: Runner) -> None:
        self.database = database
        self.runtime = runtime
        self.runner = runner
        self.retries = Retries(runner)
        self.lock = threading.Lock()
        if isinstance(database, Pool):
            # The watchdog outlives a processor that is dropped, and would keep its connections open.
            weakref.finalize(self, _close_in, os.getpid(), database).atexit = False


def _close_in(process: int, pool: Pool) -> None:
    if process == os.getpid():
        pool.close()


class _Thread(threading.Thread):
    def done(self) -> bool:
        return not self.is_alive()


class _Threads(Runtime):
    idle_timeout = 20

    def __init__(self, database: Database, stop: threading.Event) -> None:
        self._database = database
        self._stop = stop
        #: Set when a consumer loop ends for another reason than `stop`, which belongs to the caller.
        self.ended = False

    def is_stopping(self) -> bool:
        return self.ended or self._stop.is_set()

    async def sleep(self, seconds: float) -> None:
        self._stop.wait(seconds)

    async def pause(self, seconds: float) -> None:
        threading.Event().wait(seconds)

    def spawn(self, name: str, work: Work) -> _Thread:
        thread = _Thread(target=lambda: _complete(work()), name=name, daemon=True)
        thread.start()
        return thread

    def caller(self) -> int:
        return threading.get_ident()

    def interrupt(self, watch: Watch) -> bool:
        # A handler may be waiting for a connection of its own.
        return watch.phase != "handler" and drivers.shut_down(drivers.awaited_by(watch.caller))

    def release(self) -> None:
        self._database.release()


def _as_async(handler: Handler) -> AnyHandler:
    async def call(message: Message, argument: object) -> object:
        result = handler(message, argument)
        if inspect.isawaitable(result):
            raise TypeError("the handler is asynchronous and did not run: use postrider.aio")
        return result

    return call


def _complete[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a blocking call was suspended")


class _Awaitable:
    """Presents a blocking database as an asynchronous one."""

    def __init__(self, database: Database) -> None:
        self._database = database

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[_AwaitableTransaction]:
        with self._database.transaction() as transaction:
            yield _AwaitableTransaction(transaction)


class _AwaitableTransaction:
    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction
        self._accepts_commit = getattr(transaction, "_accepts_commit", False)
        self._single_statements = getattr(transaction, "_single_statements", False)
        self._has_library_cleanup = has_library_cleanup(transaction)

    async def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        return self._transaction.fetch(query, parameters, setup)

    async def autocommits(self) -> bool:
        return self._transaction.autocommits()

    @library_cleanup
    @asynccontextmanager
    async def for_handler(self) -> AsyncIterator[Any]:
        with self._transaction.for_handler() as argument:
            yield argument
