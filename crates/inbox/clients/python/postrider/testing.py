"""Helpers for an application's tests. They need PostgreSQL, but no relay, broker or replication.

`database` is a URL, a psycopg or Django connection, an SQLAlchemy engine, session or connection, or a
`Database`. If a connection or a session has an open transaction, the helpers work inside it.
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from importlib import import_module
from typing import Any

import psycopg

from . import _testing
from ._database import url as urls
from ._database.adapters import Transaction, _Borrowed, as_psycopg, as_transaction, fetch_at_once, packages_of
from ._deadlines.runtime import Runtime
from ._handling.runner import Runner
from ._model import Inbox, Message, Outcome, as_inbox
from ._processor import Handler, _as_async, _Awaitable, _complete
from ._testing import Event

__all__ = ["Event", "deliver", "emitted", "install", "reset"]


def install(database: Any) -> None:
    """Creates the outbox and the inbox, or brings them up to date."""
    _fetch(database, _testing.install_statement())


def reset(database: Any) -> None:
    """Deletes all events, timers and cancellations, and the inbox's handled and deferred messages."""
    _fetch(database, _testing.RESET)


def emitted(database: Any) -> list[Event]:
    """Returns the events in the outbox, in the order in which they were written."""
    return _testing.read_events(_fetch(database, _testing.EMITTED))


def deliver(database: Any, inbox: Inbox | str, event: Event | Message, handler: Handler) -> Outcome:
    """Runs `handler` once through the inbox, and returns "process", "duplicate" or "stale".

    Any error is raised at once, after the handler's work has been rolled back.
    """
    job = _testing.new_job(event)
    raised: list[BaseException] = []

    def observed(message: Message, argument: Any) -> object:
        try:
            return handler(message, argument)
        except BaseException as error:
            raised.append(error)
            raise

    adapted = _Awaitable(_Database(database))
    runner = Runner(as_inbox(inbox), _as_async(observed), adapted, _testing.LIMITS, None, Runtime())
    return _testing.outcome(_complete(runner.try_once(job)), raised)


def _fetch(database: Any, query: str) -> Any:
    with _Database(database).transaction() as transaction:
        return transaction.fetch(query, ())


class _Database:
    """Opens a transaction, or a savepoint if the test has one open."""

    def __init__(self, source: Any) -> None:
        self._source = source

    def transaction(self) -> AbstractContextManager[Transaction]:
        source = self._source
        if callable(getattr(source, "transaction", None)) and hasattr(source, "release"):
            adapted: AbstractContextManager[Transaction] = source.transaction()
            return adapted
        if "sqlalchemy" in packages_of(source):
            return _in_sqlalchemy(source)
        return _in_django(source) if "django" in packages_of(source) else _in_psycopg(source)

    def release(self) -> None:
        pass


class _Psycopg(_Borrowed):
    def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        return fetch_at_once(self._connection, query, parameters, setup)


@contextmanager
def _in_psycopg(source: Any) -> Iterator[Transaction]:
    if isinstance(source, str):
        with psycopg.connect(urls.conninfo(source)) as connection:
            yield _Psycopg(connection)
    else:
        with as_psycopg(source, "a URL, a connection, a session, an engine or a Database").transaction():
            yield _Psycopg(source)


@contextmanager
def _in_django(connection: Any) -> Iterator[Transaction]:
    transaction = as_transaction(connection)
    with import_module("django.db.transaction").atomic(connection.alias):
        yield transaction


@contextmanager
def _in_sqlalchemy(source: Any) -> Iterator[Transaction]:
    adapter = import_module("postrider.sqlalchemy")
    if not hasattr(source, "begin_nested"):  # An engine or a sessionmaker.
        with adapter.Database(source).transaction() as transaction:
            yield transaction
        return
    is_session = hasattr(source, "flush")
    if is_session:
        source.flush()
    transaction = adapter.Transaction(source, _testing.sessions_like(source) if is_session else None)
    transaction._waiting = []
    with transaction._connection.begin_nested():
        yield transaction
    adapter._after_commit(transaction._connection, transaction._waiting)
    if is_session:
        source.expire_all()  # The handler has written through a session of its own.
