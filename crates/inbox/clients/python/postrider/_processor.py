"""Runs a handler in an inbox transaction, through failures and database outages."""

import inspect
import os
import threading
import time
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import AbstractContextManager, asynccontextmanager
from datetime import timedelta
from typing import Any, cast

from ._database import drivers
from ._database.adapters import (
    Database,
    Pool,
    Transaction,
    has_library_cleanup,
    library_cleanup,
    require_database,
)
from ._deadlines.runtime import Runtime, Work
from ._deadlines.watch import Watch
from ._forks import PerProcess
from ._handling.job import Job
from ._handling.retries import Retries
from ._handling.runner import Runner
from ._handling.transaction import AnyHandler
from ._model import Inbox, Limits, Message, OnOutcome, Outcome, as_inbox, require_handler
from ._route import with_original_route

#: Writes through its second argument, which is a psycopg connection unless a `Database` supplies another.
#: It neither commits nor rolls back.
Handler = Callable[[Message, Any], object]


class Processor:
    """Handles one message at a time, on its own connections or in the transactions of `database`.

    A message that fails is stored, and a thread retries it for `retry_for`, which defaults to three days.
    `queue` says whose retries those are, and defaults to the inbox's source.

    The handler follows the rules of `consume`. After a fork, each process opens its own connections.

    Once `stop` is set or the processor is closed, `process` raises `InterruptedError`.
    """

    def __init__(
        self,
        inbox: Inbox | str,
        handler: Handler,
        database_url: str | None = None,
        limits: Limits | None = None,
        stop: threading.Event | None = None,
        *,
        database: Database | None = None,
        on_outcome: OnOutcome | None = None,
        retry_for: timedelta | None = None,
        queue: str | None = None,
    ) -> None:
        require_handler(handler)
        if inspect.iscoroutinefunction(handler):
            raise TypeError("the handler is asynchronous: use postrider.aio")
        if (database is None) == (database_url is None):
            raise TypeError("pass either database_url or database")
        if database is not None:
            require_database(database, "postrider.django.Database, postrider.sqlalchemy.Database or the like")
        self.inbox = named = as_inbox(inbox)
        stopped = stop or threading.Event()

        def new_state() -> _State:
            chosen = database or Pool(database_url or "")
            runtime = _Threads(chosen, stopped)
            runner = Runner(
                named,
                _as_async(handler),
                _Awaitable(chosen),
                limits or Limits(),
                on_outcome,
                runtime,
                retry_for,
                queue,
            )
            return _State(chosen, runtime, runner)

        self._state = PerProcess(new_state)

    def start(self) -> None:
        """Starts the retries in this process, unless they are running. `process` does so too.

        Call it when the program starts, so that retries do not wait for the first message. If the program
        forks its workers, call it in each of them.
        """
        if not self._runtime.has_ended():
            self._retries.start()

    def process(self, message: Message) -> Outcome:
        """Returns when the message has been handled or stored, and may be acknowledged.

        The result is "process", "duplicate", "stale" or "deferred".

        Waits for as long as the database is unusable, because a requeue would use up a delivery. The handler
        runs on the caller's thread, so one that has exceeded its time limit fails when it returns.
        """
        job = Job(with_original_route(message))
        self.start()
        with self._state.get().lock:
            while not self._runtime.is_stopping():
                _complete(self._runner.advance([job]))
                if job.done:
                    return job.verdict()
                _complete(self._runtime.sleep(job.due - time.monotonic()))
            _complete(self._runner.abandon([job]))
            raise InterruptedError("the processor was stopped")

    def check(self) -> None:
        """Raises unless the database accepts a claim. The trial claim is rolled back."""
        with self._state.get().lock:
            _complete(self._runner.check())

    def close(self) -> None:
        """Waits for a running retry, and closes the processor's own connections."""
        state = self._state.get()
        state.runtime.ended.set()
        while workers := {cast(_Thread, it) for it in state.retries.workers()} - {threading.current_thread()}:
            workers.pop().join(0.1)  # The worker may be replaced meanwhile.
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


class _State:
    """The parts of a processor that a forked process must not share."""

    def __init__(self, database: Database, runtime: _Threads, runner: Runner) -> None:
        self.database = database
        self.runtime = runtime
        self.runner = runner
        self.retries = Retries(runner)
        self.lock = threading.Lock()
        # The threads outlive a processor that is dropped, and would keep its connections open.
        weakref.finalize(self, _end_in, os.getpid(), runtime, database).atexit = False


def _end_in(process: int, runtime: _Threads, database: Database) -> None:
    if process == os.getpid():
        runtime.ended.set()
        if isinstance(database, Pool):
            database.close()


class _Thread(threading.Thread):
    def done(self) -> bool:
        return not self.is_alive()


class _Threads(Runtime):
    idle_timeout = 20

    def __init__(self, database: Database, stop: threading.Event) -> None:
        self._database = database
        self._stop = stop
        #: Set when the processor ends for another reason than `stop`, which belongs to the caller.
        self.ended = threading.Event()
        #: In a consumer loop, this collects the errors that have ended a retry worker, such as `SystemExit`.
        self.fatal: list[BaseException] | None = None

    def is_stopping(self) -> bool:
        return self.ended.is_set() or self._stop.is_set()

    async def supervise(self, work: Work) -> BaseException | None:
        try:
            await work()
        except BaseException as error:
            if self.fatal is not None:
                self.fatal.append(error)
                self.ended.set()
            return error
        return None

    async def sleep(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while not self.is_stopping() and (left := end - time.monotonic()) > 0:
            self.ended.wait(min(left, 0.2))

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
        if result is not None and inspect.isawaitable(result):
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

    @property
    def _has_library_cleanup(self) -> bool:
        return has_library_cleanup(self._transaction)

    async def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        return self._transaction.fetch(query, parameters, setup)

    async def autocommits(self) -> bool:
        return self._transaction.autocommits()

    @library_cleanup
    def for_handler(self) -> _AwaitableContext:
        return _AwaitableContext(self._transaction.for_handler())


class _AwaitableContext:
    def __init__(self, context: AbstractContextManager[Any]) -> None:
        self._context = context

    async def __aenter__(self) -> Any:
        return self._context.__enter__()

    async def __aexit__(self, *error: Any) -> bool | None:
        return self._context.__exit__(*error)
