"""Outbox and inbox calls on the caller's own connection."""

from dataclasses import dataclass
from datetime import timedelta
from typing import Any, cast
from uuid import UUID

from psycopg import Connection
from psycopg.rows import tuple_row

from . import _sql
from ._model import Inbox, LeaseVerdict, Message, as_inbox, describe


def emit(
    connection: Connection[Any],
    aggregate_type: str,
    aggregate_id: str | int | UUID,
    event_type: str,
    payload: object,
    **columns: object,
) -> UUID:
    """Writes an event in the caller's transaction and returns its id.

    The payload is encoded as JSON. Keywords set other outbox columns, such as `headers` or `aggregate_seq`.
    """
    row = _fetch(connection, _sql.emit(aggregate_type, aggregate_id, event_type, payload, columns))
    return cast(UUID, row[0])


def claim(connection: Connection[Any], inbox: Inbox | str, message: Message) -> bool:
    """Claims a message. Call this first in the transaction that handles it.

    Returns False if it was already handled. Raises `RejectedError` if it must not be acknowledged.
    """
    _sql.require_transaction(connection)
    (verdict,) = _fetch(connection, _sql.claim(as_inbox(inbox), message))
    return _sql.should_process(verdict)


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
        self._update(connection, _sql.COMPLETE, outcome)

    def fail(self, connection: Connection[Any], error: Exception) -> None:
        """Records that the side effect certainly did not happen, so that it can be tried again."""
        self._update(connection, _sql.FAIL, describe(error))

    def extend(self, connection: Connection[Any], lease: timedelta) -> None:
        """Keeps the message for `lease` from now."""
        self._update(connection, _sql.EXTEND, lease)

    def _update(self, connection: Connection[Any], query: str, value: object) -> None:
        parameters = [self.inbox.consumer, self.message_id, self.fence, value, self.inbox.source]
        with connection.transaction():
            _fetch(connection, (query, parameters))


def begin(
    connection: Connection[Any], inbox: Inbox | str, message: Message, lease: timedelta = timedelta(minutes=1)
) -> Lease:
    """Commits a lease on a message whose side effect is outside the database. Raises `MismatchError`."""
    _sql.require_no_transaction(connection)
    inbox = as_inbox(inbox)
    with connection.transaction():
        verdict, fence = _fetch(connection, _sql.begin(inbox, message, lease))
    _sql.should_process(verdict)
    return Lease(verdict, fence, inbox, message.id)


def _fetch(connection: Connection[Any], statement: _sql.Statement) -> tuple[Any, ...]:
    with connection.cursor(row_factory=tuple_row) as cursor:
        cursor.execute(*statement)
        (row,) = cursor.fetchall()
        return row
