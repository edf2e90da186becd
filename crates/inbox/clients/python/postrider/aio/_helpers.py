"""Outbox and inbox calls on the caller's own connection."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any
from uuid import UUID

from psycopg import AsyncConnection

from .._database import sql
from .._database.routing import on_primary
from .._model import Inbox, LeaseVerdict, Message, as_inbox
from .._outbox import events
from .._redaction import describe_failure
from ._database import as_psycopg, as_transaction, binding_cursor


async def emit(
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

    `connection` is a psycopg connection, an SQLAlchemy session or connection,
    or a `Transaction`. The payload is encoded as JSON. With `due_at`, which is a time or a duration from
    now, the event is not sent before then. Other keywords set outbox columns, such as `headers` or
    `aggregate_seq`. Inside a handler, `correlation_id` and `causation_id` default to the correlation id and
    the id of its message. `postrider.emit` describes the accepted values.
    """
    statement = events.emit(aggregate_type, aggregate_id, event_type, payload, columns | {"due_at": due_at})
    transaction = as_transaction(connection)
    sql.require_transaction(await transaction.autocommits(), "emit")
    return UUID(await transaction.fetch(*statement))


async def cancel(connection: Any, event_id: UUID | str) -> None:
    """Cancels a scheduled event in the caller's transaction. An unknown or delivered event is ignored."""
    statement, transaction = events.cancel(event_id), as_transaction(connection)
    sql.require_transaction(await transaction.autocommits(), "cancel")
    await transaction.fetch(*statement)


async def schedule(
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
    sql.require_transaction(await transaction.autocommits(), "schedule")
    return UUID(await transaction.fetch(*statement))


async def cancel_timer(
    connection: Any, aggregate_type: str, aggregate_id: str | int | UUID, name: str
) -> None:
    """Cancels the pending event of a timer, if there is one, in the caller's transaction."""
    statement, transaction = (
        events.cancel_timer(aggregate_type, aggregate_id, name),
        as_transaction(connection),
    )
    sql.require_transaction(await transaction.autocommits(), "cancel_timer")
    await transaction.fetch(*statement)


async def claim(connection: Any, inbox: Inbox | str, message: Message) -> bool:
    """Claims a message. Call this first in the transaction that handles it. `connection` is as for `emit`.

    Returns False if it was already handled. Raises `RejectedError` if it must not be acknowledged.
    """
    inbox, transaction = as_inbox(inbox), as_transaction(connection)
    sql.require_transaction(await transaction.autocommits(), "claim")
    query, parameters = sql.claim(inbox, message)
    return sql.should_process(await transaction.fetch(on_primary(query), parameters))


@dataclass(frozen=True)
class Lease:
    """The result of `begin`. Its methods apply if the verdict is "process" or "reconcile".

    They fail with SQLSTATE PR002 once another worker has taken the message over.
    """

    verdict: LeaseVerdict
    fence: int | None
    inbox: Inbox
    message_id: str

    async def complete(self, connection: AsyncConnection[Any], outcome: str | None = None) -> None:
        """Records that the side effect happened."""
        await self._update(connection, sql.COMPLETE, outcome)

    async def fail(self, connection: AsyncConnection[Any], error: Exception) -> None:
        """Records that the side effect certainly did not happen, so that it can be tried again."""
        await self._update(connection, sql.FAIL, describe_failure(error))

    async def extend(self, connection: AsyncConnection[Any], lease: timedelta) -> None:
        """Keeps the message for `lease` from now."""
        await self._update(connection, sql.EXTEND, lease)

    async def _update(self, connection: AsyncConnection[Any], query: str, value: object) -> None:
        parameters = [self.inbox.consumer, self.message_id, self.fence, value, self.inbox.source]
        async with as_psycopg(connection).transaction():
            await _fetch(connection, (query, parameters))


async def begin(
    connection: AsyncConnection[Any],
    inbox: Inbox | str,
    message: Message,
    lease: timedelta = timedelta(minutes=1),
) -> Lease:
    """Commits a lease on a message whose side effect is outside the database. Raises `MismatchError`."""
    sql.require_no_transaction(as_psycopg(connection))
    inbox = as_inbox(inbox)
    async with connection.transaction():
        verdict, fence = await _fetch(connection, sql.begin(inbox, message, lease))
    sql.should_process(verdict)
    return Lease(verdict, fence, inbox, message.id)


async def _fetch(connection: AsyncConnection[Any], statement: sql.Statement) -> tuple[Any, ...]:
    query, parameters = statement
    async with binding_cursor(connection) as cursor:
        await cursor.execute(on_primary(query), parameters)
        (row,) = await cursor.fetchall()
        return tuple(row)
