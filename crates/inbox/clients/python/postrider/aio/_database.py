"""The implementation of `postrider.aio.Database` for psycopg."""

from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from importlib import import_module
from typing import Any

import psycopg
from psycopg import AsyncClientCursor, AsyncConnection, AsyncCursor
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from .._database import current, errors, sql
from .._database import url as urls
from .._database.adapters import (
    AsyncTransaction,
    has_rows,
    library_cleanup,
    packages_of,
    unexpected,
)
from .._database.lending import Lent
from .._database.routing import in_one_message
from .._database.simple_query import simple_query


def as_psycopg(connection: Any, expected: str = "a psycopg 3 AsyncConnection") -> Any:
    """Accepts an asynchronous psycopg connection, or a proxy for one."""
    if isinstance(connection, psycopg.Connection) or not (
        hasattr(connection, "pgconn") and hasattr(connection, "cursor")
    ):
        raise unexpected(expected, connection)
    return connection


def as_transaction(connection: Any) -> AsyncTransaction:
    if "sqlalchemy" in packages_of(connection):
        connection = import_module("postrider.aio.sqlalchemy").Transaction(connection)
    if isinstance(connection, AsyncTransaction):
        return connection
    expected = "a psycopg 3 AsyncConnection, or an SQLAlchemy AsyncSession or AsyncConnection"
    return _Borrowed(as_psycopg(connection, expected))


class _LentConnection(Lent, AsyncConnection[Any]):  # type: ignore[override]
    _is_waiting = False

    async def wait(self, *arguments: Any, **options: Any) -> Any:
        self._is_waiting = True
        try:
            return await super().wait(*arguments, **options)
        finally:
            self._is_waiting = False

    async def close(self) -> None:
        if not self._returned:
            await super().close()


def binding_cursor(connection: AsyncConnection[Any]) -> AsyncCursor[Any]:
    """The connection's usual cursor, unless that would write the parameters into the statement."""
    cursor = connection.cursor(row_factory=tuple_row)
    return AsyncCursor(connection, row_factory=tuple_row) if isinstance(cursor, AsyncClientCursor) else cursor


class _Borrowed:
    """The caller's own psycopg connection."""

    def __init__(self, connection: AsyncConnection[Any]) -> None:
        self._connection = connection

    async def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        async with binding_cursor(self._connection) as cursor:
            await cursor.execute(query, parameters)
            return (await cursor.fetchall())[0][0]

    async def autocommits(self) -> bool:
        return sql.autocommits(self._connection)

    @library_cleanup
    def for_handler(self) -> AbstractAsyncContextManager[Any]:
        return nullcontext(self._connection)


class _Pipelined(_Borrowed):
    """Sends BEGIN in the same round trip as the setup."""

    _accepts_commit = True

    async def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        connection, setup = self._connection, sql.with_begin(setup)
        if sql.needs_binding(query, parameters):
            return await fetch_at_once(connection, query, parameters, setup)
        async with connection.lock:
            return await connection.wait(simple_query(connection, in_one_message(setup, query), parameters))

    @library_cleanup
    @asynccontextmanager
    async def for_handler(self) -> AsyncIterator[Any]:
        lent = _LentConnection(self._connection)
        try:
            current.attach(lent)
            yield lent
        finally:
            lent._take_back()
            current.attach(self._connection)


async def fetch_at_once(
    connection: AsyncConnection[Any], query: str, parameters: Sequence[object], setup: Sequence[str]
) -> Any:
    """Like `Transaction.fetch`. Only a query with bound parameters needs a round trip of its own."""
    cursor: AsyncCursor[Any] = AsyncClientCursor(connection, row_factory=tuple_row)
    if sql.needs_binding(query, parameters):
        if setup:
            await cursor.execute(";".join(setup))
        cursor = AsyncCursor(connection, row_factory=tuple_row)
        await cursor.execute(query, parameters, prepare=False)
    else:
        await cursor.execute(in_one_message(setup, query), parameters or None)
        await cursor.set_result(-1)
    return (await cursor.fetchall())[0][0] if has_rows(cursor) else None


class Pool:
    """Opens psycopg connections as they are needed, and keeps them."""

    def __init__(self, url: str) -> None:
        self._conninfo = urls.conninfo(url)
        self._open: set[AsyncConnection[Any]] = set()
        self._idle: list[AsyncConnection[Any]] = []

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[AsyncTransaction]:
        if self._idle:
            connection = self._idle.pop()
        else:
            # Prepared statements do not survive a transaction pooler.
            connection = await AsyncConnection.connect(
                self._conninfo, autocommit=True, prepare_threshold=None
            )
            self._open.add(connection)
        try:
            current.attach(connection)
            yield _Pipelined(connection)
            if connection.pgconn.transaction_status != TransactionStatus.IDLE:
                await connection.commit()
        except Exception as error:
            if isinstance(error, psycopg.Error) and not errors.is_conflict(error):
                await connection.close()  # After a failover, the same address may lead to another server.
            elif not connection.closed:
                await connection.rollback()
            raise
        finally:
            current.attach(None)
            if connection.pgconn.transaction_status == TransactionStatus.IDLE and not current.is_aborted():
                self._idle.append(connection)
            else:
                # The idle connections have probably been lost too, and each would cost a try.
                suspects, self._idle = [connection, *self._idle], []
                for suspect in suspects:
                    self._open.discard(suspect)
                    await suspect.close()

    async def close(self) -> None:
        connections, self._open, self._idle = self._open, set(), []
        for connection in connections:
            await connection.close()
