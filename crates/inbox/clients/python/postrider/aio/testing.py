"""The helpers of `postrider.testing` for asyncio.

`database` is a URL, a psycopg `AsyncConnection`, an asynchronous SQLAlchemy engine, session or connection, or
a `Database`.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from importlib import import_module
from typing import Any

from psycopg import AsyncConnection

from .. import _testing
from .._database import url as urls
from .._database.adapters import AsyncTransaction, packages_of
from .._deadlines.runtime import Runtime
from .._handling.runner import Runner
from .._model import Inbox, Message, Outcome, as_inbox
from .._testing import Event
from ._database import _Borrowed, as_psycopg, fetch_at_once
from ._processor import Handler

__all__ = ["Event", "deliver", "emitted", "install", "reset"]


async def install(database: Any) -> None:
    """Creates the outbox and the inbox, or brings them up to date."""
    await _fetch(database, _testing.install_statement())


async def reset(database: Any) -> None:
    """Deletes all events, timers and cancellations, and the inbox's handled and deferred messages."""
    await _fetch(database, _testing.RESET)


async def emitted(database: Any) -> list[Event]:
    """Returns the events in the outbox, in the order in which they were written."""
    return _testing.read_events(await _fetch(database, _testing.EMITTED))


async def deliver(database: Any, inbox: Inbox | str, event: Event | Message, handler: Handler) -> Outcome:
    """Runs `handler` once through the inbox, and returns "process", "duplicate" or "stale".

    Any error is raised at once, after the handler's work has been rolled back.
    """
    job = _testing.new_job(event)
    raised: list[BaseException] = []

    async def observed(message: Message, argument: Any) -> object:
        try:
            return await handler(message, argument)
        except BaseException as error:
            raised.append(error)
            raise

    runner = Runner(as_inbox(inbox), observed, _Database(database), _testing.LIMITS, None, Runtime())
    return _testing.outcome(await runner.try_once(job), raised)


async def _fetch(database: Any, query: str) -> Any:
    async with _Database(database).transaction() as transaction:
        return await transaction.fetch(query, ())


class _Database:
    """Opens a transaction, or a savepoint if the test has one open."""

    def __init__(self, source: Any) -> None:
        self._source = source

    def transaction(self) -> AbstractAsyncContextManager[AsyncTransaction]:
        source = self._source
        if "sqlalchemy" in packages_of(source):
            return _in_sqlalchemy(source)
        if callable(getattr(source, "transaction", None)) and not hasattr(source, "cursor"):
            adapted: AbstractAsyncContextManager[AsyncTransaction] = source.transaction()
            return adapted
        return _in_psycopg(source)


class _Psycopg(_Borrowed):
    async def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        return await fetch_at_once(self._connection, query, parameters, setup)


@asynccontextmanager
async def _in_psycopg(source: Any) -> AsyncIterator[AsyncTransaction]:
    if isinstance(source, str):
        async with await AsyncConnection.connect(urls.conninfo(source)) as connection:
            yield _Psycopg(connection)
    else:
        expected = "a URL, an asynchronous connection, session or engine, or a Database"
        async with as_psycopg(source, expected).transaction():
            yield _Psycopg(source)


@asynccontextmanager
async def _in_sqlalchemy(source: Any) -> AsyncIterator[AsyncTransaction]:
    adapter = import_module("postrider.aio.sqlalchemy")
    if not hasattr(source, "begin_nested"):  # An engine or a sessionmaker.
        async with adapter.Database(source).transaction() as transaction:
            yield transaction
        return
    is_session = hasattr(source, "flush")
    if is_session:
        await source.flush()
    connection = await source.connection() if is_session else source
    transaction = adapter.Transaction(connection, _testing.sessions_like(source) if is_session else None)
    transaction._waiting = []
    async with connection.begin_nested():
        yield transaction
    await connection.run_sync(adapter.blocking._after_commit, transaction._waiting)
