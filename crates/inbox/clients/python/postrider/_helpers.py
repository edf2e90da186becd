"""Outbox and inbox calls on the caller's own connection."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any
from uuid import UUID

from psycopg import Connection

from ._database import sql
from ._database.adapters import as_psycopg, as_transaction, binding_cursor
from ._database.routing import on_primary
from ._model import Inbox, LeaseVerdict, Message, as_inbox
from ._outbox import events
from ._redaction import describe_failure


def emit(
    connection: Any,
    aggregate_type: str,
    aggregate_id: str | int | UUID,
    event_type: str,
    payload: object,
    *,
    due_at: datetime | timedelta | None = None,
    **columns: object,
) -> UUID:
    """Writes an event in the caller's transaction and returns its id.

    `connection` is a psycopg connection, a Django connection, an SQLAlchemy session or connection,
    or a `Transaction`. The payload is encoded as JSON. With `due_at`, which is a time or a duration from
    now, the event is not sent before then. Other keywords set outbox columns, such as `headers` or
    `aggregate_seq`. Inside a handler, `correlation_id` and `causation_id` default to the correlation id and
    the id of its message. A thread that the handler starts inherits them only if it runs in the handler's
    `contextvars` context.

    `aggregate_id` can be any object that has a text of its own. The payload can also contain `Decimal`,
    `UUID`, `datetime`, `date` and `time`. Times become ISO 8601 strings. A `Decimal` becomes a JSON number
    with all its digits, which `json.loads(body, parse_float=Decimal)` reads back.

    A time in `due_at` needs a time zone, and a duration counts by the database's clock. `headers` is a flat
    `dict`. A nested value causes a `RuntimeWarning`, and a `ValueError` in the test helpers.
    """
    statement = events.emit(aggregate_type, aggregate_id, event_type, payload, columns | {"due_at": due_at})
    transaction = as_transaction(connection)
    sql.require_transaction(transaction.autocommits(), "emit")
    return UUID(transaction.fetch(*statement))


def cancel(connection: Any, event_id: UUID | str) -> None:
    """Cancels a scheduled event in the caller's transaction. An unknown or delivered event is ignored."""
    statement, transaction = events.cancel(event_id), as_transaction(connection)
    sql.require_transaction(transaction.autocommits(), "cancel")
    transaction.fetch(*statement)


def schedule(
    connection: Any,
    aggregate_type: str,
    aggregate_id: str | int | UUID,
    event_type: str,
    payload: object,
    due_at: datetime | timedelta,
    *,
    name: str | None = None,
    **columns: object,
) -> UUID:
    """Sets a timer in the caller's transaction, replacing its pending event. Returns the new event's id.

    `name` identifies the timer within its aggregate, and defaults to the event type.
    The other arguments are those of `emit`.
    """
    named = columns | {"due_at": due_at, "name": name}
    statement = events.emit(aggregate_type, aggregate_id, event_type, payload, named, "schedule")
    transaction = as_transaction(connection)
    sql.require_transaction(transaction.autocommits(), "schedule")
    return UUID(transaction.fetch(*statement))


def cancel_timer(connection: Any, aggregate_type: str, aggregate_id: str | int | UUID, name: str) -> None:
    """Cancels the pending event of a timer, if there is one, in the caller's transaction."""
    statement, transaction = (
        events.cancel_timer(aggregate_type, aggregate_id, name),
        as_transaction(connection),
    )
    sql.require_transaction(transaction.autocommits(), "cancel_timer")
    transaction.fetch(*statement)


def claim(connection: Any, inbox: Inbox | str, message: Message) -> bool:
    """Claims a message. Call this first in the transaction that handles it. `connection` is as for `emit`.

    Returns False if it was already handled. Raises `RejectedError` if it must not be acknowledged.
    """
    inbox, transaction = as_inbox(inbox), as_transaction(connection)
    sql.require_transaction(transaction.autocommits(), "claim")
    query, parameters = sql.claim(inbox, message)
    return sql.should_process(transaction.fetch(on_primary(query), parameters))


@dataclass(frozen=True)
class Lease:
    """The result of `begin`. Its methods apply if the verdict is "process" or "reconcile".

    They fail with SQLSTATE PR002 once another worker has taken the message over.
    """

    verdict: LeaseVerdict
    fence: int | None
    inbox: Inbox
    message_id: str

    def complete(self, connection: Connection[Any], outcome: str | None = None) -> None:
        """Records that the side effect happened."""
        self._update(connection, sql.COMPLETE, outcome)

    def fail(self, connection: Connection[Any], error: Exception) -> None:
        """Records that the side effect certainly did not happen, so that it can be tried again."""
        self._update(connection, sql.FAIL, describe_failure(error))

    def extend(self, connection: Connection[Any], lease: timedelta) -> None:
        """Keeps the message for `lease` from now."""
        self._update(connection, sql.EXTEND, lease)

    def _update(self, connection: Connection[Any], query: str, value: object) -> None:
        parameters = [self.inbox.consumer, self.message_id, self.fence, value, self.inbox.source]
        with as_psycopg(connection).transaction():
            _fetch(connection, (query, parameters))


def begin(
    connection: Connection[Any], inbox: Inbox | str, message: Message, lease: timedelta = timedelta(minutes=1)
) -> Lease:
    """Commits a lease on a message whose side effect is outside the database. Raises `MismatchError`."""
    sql.require_no_transaction(as_psycopg(connection))
    inbox = as_inbox(inbox)
    with connection.transaction():
        verdict, fence = _fetch(connection, sql.begin(inbox, message, lease))
    sql.should_process(verdict)
    return Lease(verdict, fence, inbox, message.id)


def _fetch(connection: Connection[Any], statement: sql.Statement) -> tuple[Any, ...]:
    query, parameters = statement
    with binding_cursor(connection) as cursor:
        cursor.execute(on_primary(query), parameters)
        (row,) = cursor.fetchall()
        return tuple(row)
