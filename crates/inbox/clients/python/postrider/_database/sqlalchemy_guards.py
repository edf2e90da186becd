"""Keeps SQLAlchemy from discarding a handler's work, or committing it without the claim."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import DBAPIError, InvalidRequestError
from sqlalchemy.orm import Session

from .errors import sqlstate
from .routing import on_primary

_SECOND_SESSION = (
    "a handler has written through another session or connection of its engine, which would commit again at"
    " every attempt: use the handler's session, or give Database the scoped_session, such as db.session."
    " A write that must outlast a failed attempt needs an engine of its own"
)

_HAS_WRITTEN = on_primary("select pg_current_xact_id_if_assigned() is not null")

#: The guard of the running handler. The handler's tasks inherit it, and other threads and requests do not.
_running: ContextVar[Guard | None] = ContextVar("postrider_sqlalchemy_guard", default=None)


class Guard:
    """Watches one call of a handler."""

    def __init__(self, session: Session, connection: Connection) -> None:
        self._session = session
        self._connection = connection
        self._is_watching = False
        self._refusal: str | None = None

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Surrounds the handler. It raises even if the handler has caught a refusal."""
        session = self._session
        # Shared code may close the session as a request would, which would roll back the handler's work.
        closers = dict.fromkeys(("close", "reset"), lambda: None)
        vars(session).update(closers)
        self._is_watching, token = True, _running.set(self)
        try:
            yield
        finally:
            self._is_watching = False  # A task that outlives the handler has a copy of the context.
            _running.reset(token)
            for name in closers:
                del vars(session)[name]
        if self._refusal:
            raise InvalidRequestError(self._refusal)

    def check_commit(self, other: Connection) -> None:
        own = self._connection
        is_second = self._is_watching and other is not own and other.engine.pool is own.engine.pool
        if is_second and _undo_writes(other):
            self._refusal = _SECOND_SESSION
            raise InvalidRequestError(_SECOND_SESSION)


def _undo_writes(connection: Connection) -> bool:
    """Rolls the transaction back unless it has only read. Returns whether it would have committed a write."""
    has_only_read = False
    try:
        has_only_read = not connection.exec_driver_sql(_HAS_WRITTEN).scalar()
        return not has_only_read
    except DBAPIError as error:
        # The transaction has already failed, so its commit would have rolled it back too.
        if sqlstate(error) == "25P02":
            return False
        raise
    finally:
        # SQLAlchemy takes a failed commit for the end of the transaction, and sends no rollback.
        if not has_only_read and not connection.invalidated:
            connection.connection.rollback()


def guard_commits(engine: Engine) -> None:
    """Lets the guards see the commits of the engine's other connections."""
    if not event.contains(engine, "commit", _before_commit):
        event.listen(engine, "commit", _before_commit)


def _before_commit(connection: Connection) -> None:
    if guard := _running.get():
        guard.check_commit(connection)
