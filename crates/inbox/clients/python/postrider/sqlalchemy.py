"""Gives handlers an SQLAlchemy `Session` that is part of the inbox's transaction."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from sqlalchemy import Connection, Engine, text
from sqlalchemy.orm import Session, sessionmaker


class Transaction:
    """Wraps a `Session` or a `Connection`."""

    def __init__(self, source: Session | Connection, sessions: sessionmaker[Any] | None = None) -> None:
        self._connection = source if isinstance(source, Connection) else source.connection()
        self._sessions = sessions or Session

    def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        for statement in setup:
            self._connection.exec_driver_sql(statement)
        named = {f"p{index}": value for index, value in enumerate(parameters)}
        result = self._connection.execute(text(query % tuple(f"(:{name})" for name in named)), named)
        return result.scalar() if result.returns_rows else None

    def autocommits(self) -> bool:
        return bool(getattr(self._connection.connection.dbapi_connection, "autocommit", False))

    @contextmanager
    def for_handler(self) -> Iterator[Session]:
        # The session's own commit() and rollback() then act on a savepoint.
        with self._sessions(bind=self._connection, join_transaction_mode="create_savepoint") as session:
            yield session
            session.commit()


class Database:
    """An engine, or a `sessionmaker` that is bound to one. The handler's second argument is a session."""

    def __init__(self, source: Engine | sessionmaker[Any]) -> None:
        self._sessions = source if isinstance(source, sessionmaker) else sessionmaker(source)
        self._engine: Engine = self._sessions.kw["bind"].execution_options(isolation_level="READ COMMITTED")

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        with self._engine.begin() as connection:
            yield Transaction(connection, self._sessions)

    def release(self) -> None:
        pass
