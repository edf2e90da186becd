"""Gives handlers an SQLAlchemy `AsyncSession` that is part of the inbox's transaction."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_sessionmaker

from .. import sqlalchemy as blocking


class Transaction:
    """Wraps an `AsyncSession` or an `AsyncConnection`."""

    def __init__(
        self, source: AsyncSession | AsyncConnection, sessions: async_sessionmaker[Any] | None = None
    ) -> None:
        self._source: Any = source
        self._sessions = sessions or AsyncSession

    async def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        return await self._source.run_sync(
            lambda it: blocking.Transaction(it).fetch(query, parameters, setup)
        )

    async def autocommits(self) -> bool:
        return bool(await self._source.run_sync(lambda it: blocking.Transaction(it).autocommits()))

    @asynccontextmanager
    async def for_handler(self) -> AsyncIterator[AsyncSession]:
        # The session's own commit() and rollback() then act on a savepoint.
        async with self._sessions(bind=self._source, join_transaction_mode="create_savepoint") as session:
            yield session
            await session.commit()


class Database:
    """An engine, or an `async_sessionmaker` that is bound to one. The handler receives a session."""

    def __init__(self, source: AsyncEngine | async_sessionmaker[Any]) -> None:
        self._sessions = source if isinstance(source, async_sessionmaker) else async_sessionmaker(source)
        self._engine: AsyncEngine = self._sessions.kw["bind"].execution_options(
            isolation_level="READ COMMITTED"
        )

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Transaction]:
        async with self._engine.begin() as connection:
            yield Transaction(connection, self._sessions)
