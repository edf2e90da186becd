"""Runs handlers in Django's `transaction.atomic()`, so that they can use models as usual."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import psycopg
from django.db import DEFAULT_DB_ALIAS, Error, connections
from django.db.transaction import atomic

from . import _sql
from ._database import fetch_at_once, unexpected
from ._retry import log


class Transaction:
    """Wraps `django.db.connection`, or another member of `connections`."""

    def __init__(self, connection: Any) -> None:
        if getattr(connection, "vendor", None) != "postgresql":
            raise unexpected("django.db.connection or connections[alias], for PostgreSQL", connection)
        self._connection = connection

    def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        self._connection.validate_thread_sharing()
        self._connection.ensure_connection()
        # Django's own cursor would refuse the statement with which the library examines a failed transaction.
        driver = self._connection.connection
        with self._connection.wrap_database_errors:
            if isinstance(driver, psycopg.Connection):
                return fetch_at_once(driver, query, parameters, setup)
            with driver.cursor() as cursor:  # psycopg2
                cursor.execute(";".join((*setup, query)), parameters or None)
                return cursor.fetchone()[0] if cursor.description else None

    def autocommits(self) -> bool:
        return bool(self._connection.get_autocommit())

    @contextmanager
    def for_handler(self) -> Iterator[Any]:
        connection = self._connection
        earlier = len(connection.run_on_commit)
        yield connection
        # atomic() would roll back without an error, and the message would be acknowledged.
        connection.validate_no_broken_transaction()
        if hooks := connection.run_on_commit[earlier:]:
            del connection.run_on_commit[earlier:]
            connection.on_commit(partial(_run_hooks, hooks))


def _run_hooks(hooks: list[tuple[Any, ...]]) -> None:
    """Runs one handler's `on_commit` hooks as Django does. An error does not affect other messages."""
    for _, hook, *robust in hooks:
        try:
            hook()
        except Exception:
            log.exception("an on_commit hook failed after its message was committed")
            if not any(robust):
                return


class Database:
    """One of Django's databases. The handler's second argument is its connection."""

    def __init__(self, using: str = DEFAULT_DB_ALIAS) -> None:
        if not isinstance(using, str):
            raise unexpected("the alias of a database, such as 'default'", using)
        self._alias = using

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        connection = connections[self._alias]
        if not connection.settings_dict["AUTOCOMMIT"]:
            raise RuntimeError(
                f"atomic() would never commit: turn AUTOCOMMIT on for the alias {self._alias!r}"
            )
        self._recycle()
        try:
            with atomic(self._alias, durable=True):
                yield Transaction(connection)
        except Error as error:
            if not connection.in_atomic_block and not _sql.is_conflict(error):
                connection.close()  # After a failover, the same address may lead to another server.
            raise
        finally:
            self._recycle()

    def release(self) -> None:
        connections.close_all()

    def _recycle(self) -> None:
        """Closes broken and old connections and gives pooled ones back, as Django does around a request."""
        for connection in connections.all():
            if connection.connection is None or connection.in_atomic_block:
                continue
            settings = connection.settings_dict
            # With the default CONN_MAX_AGE of 0, every message would cost a login to the inbox's database.
            is_kept = connection.alias == self._alias and not settings["OPTIONS"].get("pool")
            if is_kept and settings["CONN_MAX_AGE"] == 0:
                continue
            try:
                connection.close_if_unusable_or_obsolete()
            except Error as error:
                log.debug("cannot close the connection of %r: %s", connection.alias, error)
