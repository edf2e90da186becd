"""Runs handlers in Django's `transaction.atomic()`, so that they can use models as usual."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.transaction import atomic


class Transaction:
    """Wraps `django.db.connection`, or another member of `connections`."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        self._connection.ensure_connection()
        # Django's own cursor would refuse the statement with which the library examines a failed transaction.
        with self._connection.wrap_database_errors, self._connection.connection.cursor() as cursor:
            if setup:
                cursor.execute(";".join(setup))
            cursor.execute(query, parameters or None)
            return cursor.fetchone()[0] if cursor.description else None

    def autocommits(self) -> bool:
        return bool(self._connection.get_autocommit())

    @contextmanager
    def for_handler(self) -> Iterator[Any]:
        yield self._connection
        # atomic() would roll back without an error, and the message would be acknowledged.
        self._connection.validate_no_broken_transaction()


class Database:
    """One of Django's databases. The handler's second argument is its connection."""

    def __init__(self, using: str = DEFAULT_DB_ALIAS) -> None:
        self._alias = using

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        connection = connections[self._alias]
        try:
            with atomic(self._alias, durable=True):
                yield Transaction(connection)
        except Exception:
            if not connection.in_atomic_block:
                connection.close()  # After a failover, the same address may lead to another server.
            raise

    def release(self) -> None:
        connections.close_all()
