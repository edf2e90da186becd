"""Runs handlers in Django's `transaction.atomic()`, so that they can use models as usual."""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import psycopg
from django.db import DEFAULT_DB_ALIAS, Error, connections
from django.db.transaction import atomic

from ._database import current, errors
from ._database.adapters import fetch_at_once, library_cleanup, unexpected
from ._database.django_leftovers import Leftovers
from ._database.routing import in_one_message
from ._model import asks_to_exit
from ._redaction import redacted
from ._telemetry.log import log

#: The process that owns the connections of an alias that the library has not used yet.
_IMPORTED_BY = os.getpid()
#: The process that owns the pool of each alias.
_pool_owners: dict[str, int] = {}
#: How often each alias has lost its server. Threads compare this to learn of each other's losses.
_failovers: dict[str, int] = {}


class Transaction:
    """Wraps `django.db.connection`, or another member of `connections`."""

    def __init__(self, connection: Any) -> None:
        if getattr(connection, "vendor", None) != "postgresql":
            raise unexpected("django.db.connection or connections[alias], for PostgreSQL", connection)
        self._connection = connection
        self._leftovers = Leftovers(connection)

    def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        self._connection.validate_thread_sharing()
        self._connection.ensure_connection()
        # Django's own cursor would refuse the statement with which the library examines a failed transaction.
        driver = self._connection.connection
        with self._connection.wrap_database_errors:
            if isinstance(driver, psycopg.Connection):
                return fetch_at_once(driver, query, parameters, setup)
            with driver.cursor() as cursor:  # psycopg2
                cursor.execute(in_one_message(setup, query), parameters or None)
                return cursor.fetchone()[0] if cursor.description else None

    def autocommits(self) -> bool:
        return bool(self._connection.get_autocommit())

    @library_cleanup
    @contextmanager
    def for_handler(self) -> Iterator[Any]:
        connection = self._connection
        earlier = len(connection.run_on_commit)
        with self._leftovers.around_handler():
            yield connection
        # atomic() would roll back without an error, and the message would be acknowledged.
        connection.validate_no_broken_transaction()
        if hooks := connection.run_on_commit[earlier:]:
            del connection.run_on_commit[earlier:]
            connection.on_commit(partial(_run_hooks, hooks))


def _confirm_commit(connection: Any) -> None:
    ask = Transaction(connection).fetch  # This sends the question as one message of the simple protocol.
    current.confirm_commit(ask, atomic(connection.alias)(ask))


def _run_hooks(hooks: list[tuple[Any, ...]]) -> None:
    """Runs one handler's `on_commit` hooks as Django does. An error does not affect other messages."""
    for _, hook, *robust in hooks:
        try:
            with current.running_hooks():
                hook()
        except BaseException as error:
            if asks_to_exit(error):
                raise
            log.error("an on_commit hook failed after its message was committed", exc_info=redacted(error))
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
        driver, is_standby, is_in_test = None, False, connection.in_atomic_block
        transaction = Transaction(connection)
        try:
            with atomic(self._alias, durable=True):
                current.attach(driver := connection.connection)
                if not is_in_test:
                    # This is the first hook, so its error keeps Django from running the others.
                    connection.on_commit(partial(_confirm_commit, connection))
                with transaction._leftovers.recording():
                    yield transaction
        except Error as error:
            is_standby = errors.is_from_standby(error)
            raise
        finally:
            current.attach(None)
            # Django keeps a new connection even if it could not set its time zone or its role.
            if has_failed_setup := driver is None and not is_in_test:
                driver = connection.connection
            # Django also keeps the open transaction if its rollback raises something other than `Error`.
            is_left_open = connection.commit_on_exit and not connection.autocommit
            try:
                if is_standby or current.is_aborted() or (driver is not None and driver.closed):
                    _discard_all(connection)
                elif has_failed_setup or (
                    not is_in_test and (is_left_open or transaction._leftovers.need_new_connection())
                ):
                    _close(connection)
            finally:
                self._recycle()

    def release(self) -> None:
        for connection in connections.all():
            _drop_outdated(connection)
        connections.close_all()

    def _recycle(self) -> None:
        """Closes broken and old connections and gives pooled ones back, as Django does around a request."""
        for connection in connections.all():
            _drop_outdated(connection)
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


def _discard_all(connection: Any) -> None:
    """After a failover, the other connections of the alias are dead too, or lead to a standby."""
    _failovers[connection.alias] = _failovers.get(connection.alias, 0) + 1
    pool = getattr(connection, "pool", None)
    if pool is not None and hasattr(pool, "drain") and not pool.closed:
        pool.drain()


def _drop_outdated(connection: Any) -> None:
    """Gives up this thread's connection if it is older than a fork or a failover."""
    if connection.in_atomic_block or connection.vendor != "postgresql":
        return
    alias, process, failovers = connection.alias, os.getpid(), _failovers.get(connection.alias, 0)
    owner, seen = vars(connection).get("_postrider", (_IMPORTED_BY, failovers))
    connection._postrider = process, failovers
    if _pool_owners.get(alias, _IMPORTED_BY) != process:
        _pool_owners[alias] = process
        getattr(connection, "_connection_pools", {}).pop(alias, None)
    if owner != process:
        connection.connection = None  # Closing it would end the parent's session.
    elif seen != failovers:
        _close(connection)


def _close(connection: Any) -> None:
    if connection.connection is not None:
        connection.connection.close()  # A pool would otherwise keep it.
        connection.close()
