"""Gives handlers an SQLAlchemy `AsyncSession` that is part of the inbox's transaction."""

from asyncio import current_task
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from sqlalchemy.ext.asyncio import (
    AsyncConnection,
    AsyncEngine,
    AsyncSession,
    AsyncSessionTransaction,
    AsyncTransaction,
    async_scoped_session,
    async_sessionmaker,
)

from .. import sqlalchemy as blocking
from .._database.adapters import library_cleanup, unexpected
from .._database.cursors import ServerCursors
from .._database.sqlalchemy_guards import guard_commits


class Transaction:
    """Wraps an `AsyncSession`, a scoped one, an `AsyncConnection`, or the result of their `begin()`."""

    _single_statements = True

    def __init__(
        self, source: Any, sessions: async_sessionmaker[Any] | async_scoped_session[Any] | None = None
    ) -> None:
        if isinstance(source, AsyncSessionTransaction | AsyncTransaction):
            blocking._require_active(source.sync_transaction)
        if isinstance(source, async_scoped_session):
            source = source()
        elif isinstance(source, AsyncSessionTransaction):
            source = source.session
        elif isinstance(source, AsyncTransaction):
            source = source.connection
        if not isinstance(source, AsyncSession | AsyncConnection):
            raise unexpected("an SQLAlchemy AsyncSession, async_scoped_session or AsyncConnection", source)
        self._source: Any = source
        self._sessions = sessions
        #: The sessions that wait for the commit. Only a `Database` knows when that happens.
        self._waiting: list[blocking._LentSession] | None = None
        self._callers = blocking._Callers(current_task)

    async def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        self._callers.admit()
        return await self._source.run_sync(
            lambda it: blocking.Transaction(it).fetch(query, parameters, setup)
        )

    async def autocommits(self) -> bool:
        return bool(await self._source.run_sync(lambda it: blocking.Transaction(it).autocommits()))

    @library_cleanup
    @asynccontextmanager
    async def for_handler(self) -> AsyncIterator[AsyncSession]:
        factory, registry = blocking._unscope(self._sessions or AsyncSession)
        session = factory(bind=self._source, **blocking._JOIN)
        lent = blocking._LentSession(session.sync_session, self._waiting)
        try:
            with self._callers.admitting_all(), blocking._current(registry, session):
                with lent.guard.watching():
                    yield session
                await session.run_sync(lent.finish)
        finally:
            await session.run_sync(lent.take_back)


class Database:
    """An engine, or a session factory or scoped session that is bound to one. Handlers get a session."""

    def __init__(self, source: AsyncEngine | async_sessionmaker[Any] | async_scoped_session[Any]) -> None:
        self._sessions = async_sessionmaker(source) if isinstance(source, AsyncEngine) else source
        engine = getattr(blocking._unscope(self._sessions)[0], "kw", {}).get("bind")
        if not isinstance(engine, AsyncEngine):
            expected = "an AsyncEngine, or an async_sessionmaker or async_scoped_session that is bound to one"
            raise unexpected(expected, source)
        self._engine = engine
        guard_commits(engine.sync_engine)
        blocking._leave_inherited_pool(engine.sync_engine)

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Transaction]:
        with blocking._guarding_pool(self._engine.sync_engine):
            async with self._engine.connect() as connection:
                with blocking._attached(connection.sync_connection):
                    await connection.run_sync(blocking._require_transactions)
                    transaction = Transaction(connection, self._sessions)
                    transaction._waiting = []
                    transaction._callers.guard(connection.sync_connection)
                    cursors, rollback = ServerCursors(), blocking._Rollback()
                    try:
                        with rollback:
                            async with connection.begin():
                                with rollback, blocking._recording(cursors, connection.sync_connection):
                                    yield transaction
                    finally:
                        if rollback.has_failed or cursors.are_left_behind():
                            await connection.invalidate()
                    await connection.run_sync(blocking._confirm_commit)
                    await connection.run_sync(blocking._after_commit, transaction._waiting)
