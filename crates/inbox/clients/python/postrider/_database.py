"""The interface through which the library reaches a driver or an ORM, and its implementation for psycopg."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager, nullcontext
from importlib import import_module
from typing import Any, Protocol, runtime_checkable

import psycopg
from psycopg import ClientCursor, Connection
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from . import _sql


@runtime_checkable
class Transaction(Protocol):
    """An open transaction in which the library runs its SQL."""

    def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        """Runs `setup` and then `query`, which has %s placeholders. Returns its first value, if any."""

    def autocommits(self) -> bool:
        """Whether each statement commits at once, so that this is not really a transaction."""

    def for_handler(self) -> AbstractContextManager[Any]:
        """Surrounds one call of a handler, and yields its second argument."""


class Database(Protocol):
    """Opens transactions. Several threads use it at once."""

    def transaction(self) -> AbstractContextManager[Transaction]:
        """Commits at the end of the block, or rolls back after an exception."""

    def release(self) -> None:
        """Closes a connection that belongs to the current thread, which is about to end."""


@runtime_checkable
class AsyncTransaction(Protocol):
    """The asynchronous form of `postrider.Transaction`."""

    async def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any: ...
    async def autocommits(self) -> bool: ...
    def for_handler(self) -> AbstractAsyncContextManager[Any]: ...


class AsyncDatabase(Protocol):
    """The asynchronous form of `postrider.Database`."""

    def transaction(self) -> AbstractAsyncContextManager[AsyncTransaction]: ...


def packages_of(value: object) -> set[str]:
    """The packages that define a value's class and its bases. This recognises an ORM without importing it."""
    return {base.__module__.partition(".")[0] for base in type(value).__mro__}


def as_transaction(connection: Any) -> Transaction:
    for orm in packages_of(connection) & {"django", "sqlalchemy"}:
        connection = import_module(f"postrider.{orm}").Transaction(connection)
    return connection if isinstance(connection, Transaction) else _Borrowed(connection)


class _Borrowed:
    """The caller's own psycopg connection."""

    def __init__(self, connection: Connection[Any]) -> None:
        self._connection = connection

    def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        with self._connection.cursor(row_factory=tuple_row) as cursor:
            return cursor.execute(query, parameters).fetchall()[0][0]

    def autocommits(self) -> bool:
        return _sql.autocommits(self._connection)

    def for_handler(self) -> AbstractContextManager[Any]:
        return nullcontext(self._connection)


class _Pipelined(_Borrowed):
    """Sends BEGIN, the setup and the first query in one round trip, which needs client-side binding."""

    def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        cursor = ClientCursor(self._connection, row_factory=tuple_row)
        cursor.execute(";".join(("begin", *setup, query)) if setup else query, parameters or None)
        while cursor.nextset():
            pass
        return cursor.fetchall()[0][0] if cursor.description else None


class Pool:
    """Opens psycopg connections as they are needed, and keeps them."""

    def __init__(self, url: str) -> None:
        self._conninfo = _sql.conninfo(url)
        self._open: set[Connection[Any]] = set()
        self._idle: list[Connection[Any]] = []

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        try:
            connection = self._idle.pop()
        except IndexError:
            # Prepared statements do not survive a transaction pooler.
            connection = Connection.connect(self._conninfo, autocommit=True, prepare_threshold=None)
            self._open.add(connection)
        try:
            yield _Pipelined(connection)
            connection.commit()
        except psycopg.Error:
            connection.close()  # After a failover, the same address may lead to another server.
            raise
        except Exception:
            connection.rollback()
            raise
        finally:
            if connection.info.transaction_status == TransactionStatus.IDLE:
                self._idle.append(connection)
            else:
                self._open.discard(connection)
                connection.close()

    def release(self) -> None:
        pass

    def close(self) -> None:
        connections, self._open, self._idle = self._open, set(), []
        for connection in list(connections):
            connection.close()
