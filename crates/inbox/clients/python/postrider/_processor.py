"""Runs a handler in an inbox transaction, through failures and database outages."""

import inspect
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, cast
from uuid import uuid4

import psycopg
from psycopg import ClientCursor, Connection
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from . import _sql
from ._model import EarlyError, Inbox, Limits, Message, Outcome, as_inbox
from ._retry import HandlerError, Retries

#: Writes through the given connection, and neither commits nor rolls back.
Handler = Callable[[Message, Connection[Any]], object]


class Processor:
    """Handles one message at a time on its own connection, which it opens on first use.

    Once `stop` is set, `process` raises `InterruptedError` instead of waiting for a retry.
    """

    def __init__(
        self,
        inbox: Inbox | str,
        database_url: str,
        limits: Limits | None = None,
        stop: threading.Event | None = None,
    ) -> None:
        self.inbox = as_inbox(inbox)
        self._conninfo = _sql.conninfo(database_url)
        self._limits = limits or Limits()
        self._stop = stop or threading.Event()
        self._lock = threading.Lock()
        self._connection: Connection[Any] | None = None

    def process(self, message: Message, handler: Handler) -> Outcome:
        """Returns when the message may be acknowledged, or raises `RejectedError`.

        Waits for as long as the database is unusable, because a requeue would use up a delivery.
        """
        retries = Retries(message, self._limits)
        with self._lock:
            while True:
                try:
                    return self._attempt(message, handler)
                except (HandlerError, EarlyError, psycopg.Error) as error:
                    delay = retries.delay_after(error)
                if self._stop.wait(delay):
                    raise InterruptedError("the processor was stopped")

    def check(self) -> None:
        """Raises unless the database accepts a claim. The trial claim is rolled back."""
        with self._lock, self._connected() as connection:
            self._begin(connection, _sql.claim(self.inbox, Message(str(uuid4()), b"")))
            connection.rollback()

    def close(self) -> None:
        """Closes the connection, which rolls back an open transaction."""
        connection, self._connection = self._connection, None
        if connection:
            connection.close()

    def _attempt(self, message: Message, handler: Handler) -> Outcome:
        with self._connected() as connection:
            (verdict,) = self._begin(connection, _sql.claim(self.inbox, message))
            if verdict != "process":
                connection.rollback()
            if not _sql.should_process(verdict):
                return cast(Outcome, verdict)
            try:
                result = handler(message, connection)
                if inspect.isawaitable(result):
                    raise TypeError("the handler is asynchronous and did not run: use postrider.aio")
                if inspect.isgenerator(result) or inspect.isasyncgen(result):
                    raise TypeError("the handler returned a generator, which did not run: remove the yield")
                connection.execute(_sql.COMMIT)
                return "process"
            except Exception as error:
                # If the connection was lost, this raises too, and the attempt is not counted.
                connection.rollback()
                attempts, since = self._begin(connection, _sql.record_failure(self.inbox, message, error))
                connection.commit()
                if attempts is None:  # Another copy was completed in the meantime.
                    return "duplicate"
                raise HandlerError(error, attempts, since) from error

    def _begin(self, connection: Connection[Any], statement: _sql.Statement) -> tuple[Any, ...]:
        """Sends BEGIN and the first statement in one round trip, which needs client-side binding."""
        cursor = ClientCursor(connection, row_factory=tuple_row)
        cursor.execute(*_sql.in_new_transaction(statement, self._limits))
        while cursor.nextset():
            pass
        (row,) = cursor.fetchall()
        return row

    @contextmanager
    def _connected(self) -> Iterator[Connection[Any]]:
        """Yields the connection, and closes it after a database error or an interrupted transaction."""
        # Prepared statements do not survive a transaction pooler.
        connection = self._connection or Connection.connect(
            self._conninfo, autocommit=True, prepare_threshold=None
        )
        self._connection = connection
        try:
            yield connection
        except psycopg.Error:
            self.close()  # After a failover, the same address may lead to another server.
            raise
        finally:
            if connection.info.transaction_status != TransactionStatus.IDLE:
                self.close()
