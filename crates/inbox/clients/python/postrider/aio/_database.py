"""The implementation of `postrider.aio.Database` for psycopg."""

from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from importlib import import_module
from typing import Any

import psycopg
from psycopg import AsyncClientCursor, AsyncConnection
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from .. import _sql
from .._database import AsyncTransaction, Lent, packages_of, unexpected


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


class _LentConnection(Lent, AsyncConnection[Any]):
    async def close(self) -> None:
        if not self._returned:
            await super().close()


class _Borrowed:
    """The caller's own psycopg connection."""

    def __init__(self, connection: AsyncConnection[Any]) -> None:
        self._connection = connection

    async def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        async with self._connection.cursor(row_factory=tuple_row) as cursor:
            await cursor.execute(query, parameters)
            return (await cursor.fetchall())[0][0]

    async def autocommits(self) -> bool:
        return _sql.autocommits(self._connection)

    def for_handler(self) -> AbstractAsyncContextManager[Any]:
        return nullcontext(self._connection)


class _Pipelined(_Borrowed):
    """Sends BEGIN, the setup and the first query in one round trip, which needs client-side binding."""

    _accepts_commit = True

    async def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        cursor = AsyncClientCursor(self._connection, row_factory=tuple_row)
        await cursor.execute(";".join(("begin", *setup, query)) if setup else query, parameters or None)
        while cursor.nextset():
            pass
        return (await cursor.fetchall())[0][0] if cursor.rownumber is not None else None

    @asynccontextmanager
    async def for_handler(self) -> AsyncIterator[Any]:
        lent = _LentConnection(self._connection)
        try:
            yield lent
        finally:
            lent._returned = True


class Pool:
    """Opens psycopg connections as they are needed, and keeps them."""

    def __init__(self, url: str) -> None:
        self._conninfo = _sql.conninfo(url)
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
            yield _Pipelined(connection)
            await connection.commit()
        except Exception as error:
            if isinstance(error, psycopg.Error) and not _sql.is_conflict(error):
                # After a failover, the same address may lead to another server. The idle connections have
                # probably been lost too, and each would cost a try.
                suspects, self._idle = [connection, *self._idle], []
                for suspect in suspects:
                    self._open.discard(suspect)
                    await suspect.close()
            else:
                await connection.rollback()
            raise
        finally:
            if connection.info.transaction_status == TransactionStatus.IDLE:
                self._idle.append(connection)
            else:
                self._open.discard(connection)
                await connection.close()

    async def close(self) -> None:
        connections, self._open, self._idle = self._open, set(), []
        for connection in connections:
            await connection.close()
