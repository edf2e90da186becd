"""The interface through which the library reaches a driver or an ORM, and its implementation for psycopg."""

from collections.abc import Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    contextmanager,
    nullcontext,
    suppress,
)
from importlib import import_module
from inspect import getattr_static
from typing import Any, Protocol, runtime_checkable

import psycopg
from psycopg import AsyncConnection, ClientCursor, Connection, Cursor
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from . import current, drivers, errors, sql
from . import url as urls
from .lending import Lent
from .routing import in_one_message
from .simple_query import simple_query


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
    """Opens transactions. Several threads use it at once.

    In an adapter of your own, set the driver's timeouts, including `tcp_user_timeout`. The library can end a
    handler's or a commit's wait on a silent connection only if the handler receives a psycopg connection.
    """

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


_library_cleanups: list[object] = []


def library_cleanup[Method](for_handler: Method) -> Method:
    """Registers one of the library's implementations of `for_handler`."""
    _library_cleanups.append(for_handler)
    return for_handler


def has_library_cleanup(transaction: object) -> bool:
    """Whether `for_handler` is the library's code. An application's own may translate a handler's error."""
    # Only its identity shows that, because a wrapper or a patch can copy its name and its attributes.
    method = getattr_static(transaction, "for_handler", None)
    is_registered = any(method is registered for registered in _library_cleanups)
    return is_registered and getattr(transaction, "_has_library_cleanup", True)


def packages_of(value: object) -> set[str]:
    """The packages that define a value's class and its bases. This recognises an ORM without importing it."""
    return {base.__module__.partition(".")[0] for base in type(value).__mro__}


def unexpected(expected: str, value: object) -> TypeError:
    return TypeError(f"expected {expected}, got {type(value).__module__}.{type(value).__qualname__}")


def require_database(database: object, expected: str) -> None:
    """Catches an engine or a connection that was passed in place of its adapter."""
    if not callable(getattr(database, "transaction", None)) or hasattr(database, "cursor"):
        raise unexpected(expected, database)


def as_psycopg(connection: Any, expected: str = "a psycopg 3 Connection") -> Any:
    """Accepts a blocking psycopg connection, or a proxy for one."""
    if isinstance(connection, AsyncConnection):
        raise unexpected(f"{expected} (use postrider.aio with asyncio)", connection)
    if not hasattr(connection, "pgconn") or not hasattr(connection, "cursor"):
        raise unexpected(expected, connection)
    return connection


def as_transaction(connection: Any) -> Transaction:
    if isinstance(connection, Transaction):
        return connection
    for orm in packages_of(connection) & {"django", "sqlalchemy"}:
        transaction: Transaction = import_module(f"postrider.{orm}").Transaction(connection)
        return transaction
    expected = "a psycopg 3 Connection, a Django connection, or an SQLAlchemy Session or Connection"
    return _Borrowed(as_psycopg(connection, expected))


class _LentConnection(Lent, Connection[Any]):  # type: ignore[override]
    def close(self) -> None:
        if not self._returned:
            super().close()


def binding_cursor(connection: Connection[Any]) -> Cursor[Any]:
    """The connection's usual cursor, unless that would write the parameters into the statement."""
    cursor = connection.cursor(row_factory=tuple_row)
    return Cursor(connection, row_factory=tuple_row) if isinstance(cursor, ClientCursor) else cursor


class _Borrowed:
    """The caller's own psycopg connection."""

    def __init__(self, connection: Connection[Any]) -> None:
        self._connection = connection

    def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        with binding_cursor(self._connection) as cursor:
            return cursor.execute(query, parameters).fetchall()[0][0]

    def autocommits(self) -> bool:
        return sql.autocommits(self._connection)

    @library_cleanup
    def for_handler(self) -> AbstractContextManager[Any]:
        return nullcontext(self._connection)


class _Pipelined(_Borrowed):
    """Sends BEGIN in the same round trip as the setup."""

    _accepts_commit = True

    def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        connection, setup = self._connection, sql.with_begin(setup)
        if sql.needs_binding(query, parameters):
            return fetch_at_once(connection, query, parameters, setup)
        with connection.lock:
            return connection.wait(simple_query(connection, in_one_message(setup, query), parameters))

    @library_cleanup
    def for_handler(self) -> AbstractContextManager[Any]:
        return _Loan(self._connection)


class _Loan:
    def __init__(self, connection: Connection[Any]) -> None:
        self._lent = _LentConnection(connection)

    def __enter__(self) -> Connection[Any]:
        return self._lent

    def __exit__(self, *_: object) -> None:
        self._lent._take_back()


def fetch_at_once(
    connection: Connection[Any], query: str, parameters: Sequence[object], setup: Sequence[str]
) -> Any:
    """Like `Transaction.fetch`. Only a query with bound parameters needs a round trip of its own."""
    cursor: Cursor[Any] = ClientCursor(connection, row_factory=tuple_row)
    if sql.needs_binding(query, parameters):
        if setup:
            cursor.execute(";".join(setup))
        cursor = Cursor(connection, row_factory=tuple_row).execute(query, parameters, prepare=False)
    else:
        cursor.execute(in_one_message(setup, query), parameters or None).set_result(-1)
    return cursor.fetchall()[0][0] if has_rows(cursor) else None


def has_rows(cursor: Any) -> bool:
    return bool(cursor.pgresult.ntuples)


class Pool:
    """Opens psycopg connections as they are needed, and keeps them."""

    def __init__(self, url: str) -> None:
        self._conninfo = urls.conninfo(url)
        self._open: set[Connection[Any]] = set()
        self._idle: list[Connection[Any]] = []
        self._times_closed = 0

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        times_closed = self._times_closed
        try:
            connection = self._idle.pop()
        except IndexError:
            # Prepared statements do not survive a transaction pooler.
            connection = Connection.connect(self._conninfo, autocommit=True, prepare_threshold=None)
            self._open.add(connection)
        try:
            current.attach(connection)
            yield _Pipelined(connection)
            if connection.pgconn.transaction_status != TransactionStatus.IDLE:
                connection.commit()
        except Exception as error:
            if isinstance(error, psycopg.Error) and not errors.is_conflict(error):
                connection.close()  # After a failover, the same address may lead to another server.
            elif not connection.closed:
                connection.rollback()
            raise
        finally:
            current.attach(None)
            if connection.pgconn.transaction_status == TransactionStatus.IDLE and not current.is_aborted():
                self._idle.append(connection)
                if times_closed != self._times_closed:
                    self._close_idle()
            else:
                self._open.discard(connection)
                connection.close()
                # The idle connections have probably been lost too, and each would cost a try.
                self._close_idle()

    def release(self) -> None:
        pass

    def _close_idle(self) -> None:
        with suppress(IndexError):
            while connection := self._idle.pop():
                self._open.discard(connection)
                connection.close()

    def close(self) -> None:
        """Closes the idle connections, and makes the others fail so that their own threads close them.

        Closing a connection that another thread is using would free memory that libpq still needs.
        """
        self._times_closed += 1
        self._close_idle()
        for connection in list(self._open):
            drivers.shut_down(connection)
