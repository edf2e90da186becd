"""Runs a handler in an inbox transaction, through failures and database outages."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, cast
from uuid import uuid4

import psycopg
from psycopg import AsyncClientCursor, AsyncConnection
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from .. import _sql
from .._model import EarlyError, Inbox, Limits, Message, Outcome, as_inbox
from .._retry import HandlerError, Retries

#: Writes through the given connection, and neither commits nor rolls back.
Handler = Callable[[Message, AsyncConnection[Any]], Awaitable[object]]


class Processor:
    """Handles one message at a time on its own connection, which it opens on first use."""

    def __init__(self, inbox: Inbox | str, database_url: str, limits: Limits | None = None) -> None:
        self.inbox = as_inbox(inbox)
        self._conninfo = _sql.conninfo(database_url)
        self._limits = limits or Limits()
        self._lock = asyncio.Lock()
        self._connection: AsyncConnection[Any] | None = None

    async def process(self, message: Message, handler: Handler) -> Outcome:
        """Returns when the message may be acknowledged, or raises `RejectedError`.

        Waits for as long as the database is unusable, because a requeue would use up a delivery.
        """
        retries = Retries(message, self._limits)
        async with self._lock:
            while True:
                try:
                    return await self._attempt(message, handler)
                except (HandlerError, EarlyError, psycopg.Error) as error:
                    delay = retries.delay_after(error)
                await asyncio.sleep(delay)

    async def check(self) -> None:
        """Raises unless the database accepts a claim. The trial claim is rolled back."""
        async with self._lock, self._connected() as connection:
            await self._begin(connection, _sql.claim(self.inbox, Message(str(uuid4()), b"")))
            await connection.rollback()

    async def close(self) -> None:
        """Closes the connection, which rolls back an open transaction."""
        connection, self._connection = self._connection, None
        if connection:
            await connection.close()

    async def _attempt(self, message: Message, handler: Handler) -> Outcome:
        async with self._connected() as connection:
            (verdict,) = await self._begin(connection, _sql.claim(self.inbox, message))
            if verdict != "process":
                await connection.rollback()
            if not _sql.should_process(verdict):
                return cast(Outcome, verdict)
            try:
                await handler(message, connection)
                await connection.execute(_sql.COMMIT)
                return "process"
            except Exception as error:
                # If the connection was lost, this raises too, and the attempt is not counted.
                await connection.rollback()
                attempts, since = await self._begin(
                    connection, _sql.record_failure(self.inbox, message, error)
                )
                await connection.commit()
                if attempts is None:  # Another copy was completed in the meantime.
                    return "duplicate"
                raise HandlerError(error, attempts, since) from error

    async def _begin(self, connection: AsyncConnection[Any], statement: _sql.Statement) -> tuple[Any, ...]:
        """Sends BEGIN and the first statement in one round trip, which needs client-side binding."""
        cursor = AsyncClientCursor(connection, row_factory=tuple_row)
        await cursor.execute(*_sql.in_new_transaction(statement, self._limits))
        while cursor.nextset():
            pass
        (row,) = await cursor.fetchall()
        return row

    @asynccontextmanager
    async def _connected(self) -> AsyncIterator[AsyncConnection[Any]]:
        """Yields the connection, and closes it after a database error or an interrupted transaction."""
        # Prepared statements do not survive a transaction pooler.
        connection = self._connection or await AsyncConnection.connect(
            self._conninfo, autocommit=True, prepare_threshold=None
        )
        self._connection = connection
        try:
            yield connection
        except psycopg.Error:
            await self.close()  # After a failover, the same address may lead to another server.
            raise
        finally:
            if connection.info.transaction_status != TransactionStatus.IDLE:
                await self.close()
