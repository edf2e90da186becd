"""Gives handlers an SQLAlchemy `Session` that is part of the inbox's transaction."""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from threading import get_ident
from typing import Any, ClassVar, NoReturn, cast
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, Engine, TextClause, event, text
from sqlalchemy import Transaction as ConnectionTransaction
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session, SessionTransaction, scoped_session, sessionmaker

from ._database import current, errors, generators
from ._database.adapters import library_cleanup, unexpected
from ._database.cursors import ServerCursors
from ._database.lending import ATTEMPT_ENDED
from ._database.sqlalchemy_guards import Guard, guard_commits
from ._model import asks_to_exit
from ._redaction import redacted
from ._telemetry.log import log

# The session's own commit() and rollback() then act on a savepoint.
_JOIN: dict[str, Any] = {"join_transaction_mode": "create_savepoint"}

#: The process that owns the connections of each pool.
_owners: WeakKeyDictionary[object, int] = WeakKeyDictionary()
#: The pools of a parent process. An asyncpg connection that is collected would end the parent's session.
_inherited: list[object] = []
#: The connections whose `after_commit` listeners are running. Nothing would commit what those write.
_committed: WeakSet[Connection] = WeakSet()


class Transaction:
    """Wraps a `Session`, a `scoped_session`, a `Connection`, or the result of their `begin()`."""

    _single_statements = True

    def __init__(self, source: Any, sessions: sessionmaker[Any] | scoped_session[Any] | None = None) -> None:
        if isinstance(source, SessionTransaction | ConnectionTransaction):
            _require_active(source)
        if isinstance(source, SessionTransaction):
            source = source.session
        if isinstance(source, Session | scoped_session):
            source = source.connection()
        elif isinstance(source, ConnectionTransaction):
            source = source.connection
        if not isinstance(source, Connection):
            expected = "an SQLAlchemy Session, scoped_session or Connection (use postrider.aio with asyncio)"
            raise unexpected(expected, source)
        if source in _committed:
            raise RuntimeError("the transaction has ended: write in the handler, and not in after_commit")
        self._connection = source
        self._sessions = sessions
        #: The sessions that wait for the commit. Only a `Database` knows when that happens.
        self._waiting: list[_LentSession] | None = None
        self._callers = _Callers(get_ident)

    def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        self._callers.admit()
        for statement in setup:
            self._connection.exec_driver_sql(statement)
        named = {f"p{index}": value for index, value in enumerate(parameters)}
        result = self._connection.execute(_with_names(query, len(named)), named)
        return result.scalar() if result.returns_rows else None

    def autocommits(self) -> bool:
        return bool(getattr(self._connection.connection.dbapi_connection, "autocommit", False))

    @library_cleanup
    @contextmanager
    def for_handler(self) -> Iterator[Session]:
        factory, registry = _unscope(self._sessions or Session)
        session = factory(bind=self._connection, **_JOIN)
        lent = _LentSession(session, self._waiting)
        try:
            with self._callers.admitting_all(), _current(registry, session), _ending_generators():
                with lent.guard.watching():
                    yield session
                lent.finish(session)
        finally:
            lent.take_back(session)


class Database:
    """An engine, or a `sessionmaker` or `scoped_session` that is bound to one. Handlers get a session."""

    def __init__(self, source: Engine | sessionmaker[Any] | scoped_session[Any]) -> None:
        self._sessions = sessionmaker(source) if isinstance(source, Engine) else source
        engine = getattr(_unscope(self._sessions)[0], "kw", {}).get("bind")
        if not isinstance(engine, Engine):
            raise unexpected("an Engine, or a sessionmaker or scoped_session that is bound to one", source)
        self._engine = engine
        guard_commits(engine)
        _leave_inherited_pool(engine)

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        with _guarding_pool(self._engine), self._engine.connect() as connection, _attached(connection):
            _require_transactions(connection)
            transaction = Transaction(connection, self._sessions)
            transaction._waiting = []
            transaction._callers.guard(connection)
            cursors, rollback = ServerCursors(), _Rollback()
            try:
                with rollback, connection.begin(), rollback, _recording(cursors, connection):
                    yield transaction
            finally:
                if rollback.has_failed or cursors.are_left_behind():
                    connection.invalidate()
            _confirm_commit(connection)
            _after_commit(connection, transaction._waiting)

    def release(self) -> None:
        pass


def _leave_inherited_pool(engine: Engine) -> None:
    """Gives a forked process a pool of its own, as SQLAlchemy's manual prescribes."""
    if _owners.setdefault(engine.pool, os.getpid()) != os.getpid():
        _inherited.append(engine.pool)
        engine.dispose(close=False)
        _owners[engine.pool] = os.getpid()


@contextmanager
def _guarding_pool(engine: Engine) -> Iterator[None]:
    """Keeps the pool from handing out connections that are older than a fork or a failover."""
    _leave_inherited_pool(engine)
    try:
        yield
    except BaseException as error:
        if current.is_aborted() or errors.is_from_standby(error):
            # SQLAlchemy does this after a disconnect. Each connection is replaced at its next checkout.
            engine.pool._invalidate(cast(Any, None))
        raise


@contextmanager
def _attached(connection: Any) -> Iterator[None]:
    current.attach(connection.connection.dbapi_connection)
    try:
        yield
    finally:
        current.attach(None)


class _Rollback:
    """Entered outside and inside a transaction, it notices if the rollback replaces the block's error.

    With asyncpg, the pool would then lend the connection again with its transaction still open.
    """

    def __init__(self) -> None:
        self._errors: list[BaseException] = []

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if error is not None:
            self._errors.append(error)

    @property
    def has_failed(self) -> bool:
        return any(error is not self._errors[0] for error in self._errors)


class _LentSession:
    """Keeps a session from outliving its handler, and delays `after_commit` until the real commit."""

    def __init__(self, session: Session, waiting: list[_LentSession] | None) -> None:
        self._session = session
        self._options = cast(Connection, session.bind).get_execution_options()
        self._waiting = waiting
        self._finished = False
        self.guard = Guard(session, cast(Connection, session.bind))
        events = cast(Any, session.dispatch)
        self._listeners = events.after_commit.for_modify(events)
        if waiting is not None:
            events.after_commit = _Muted(self._listeners)
        _keep_on_connection(session)

    def finish(self, session: Session) -> None:
        """Flushes the handler's work. Its objects stay loaded for the listeners."""
        session.expire_on_commit = False
        session.commit()
        self._finished = True

    def _swap_options(self) -> None:
        """Swaps the execution options, so that the handlers of a batch do not see each other's options."""
        connection = cast(Connection, self._session.bind)
        self._options, connection._execution_options = connection._execution_options, self._options

    def take_back(self, session: Session) -> None:
        self._swap_options()
        # A task that outlives the handler must not write. The session calls this method for every statement.
        vars(session)["get_bind"] = _refuse
        if self._finished and self._waiting is not None and self._listeners:
            self._waiting.append(self)
        else:
            session.close()

    def after_commit(self) -> None:
        session = self._session
        # A listener may read an object that the handler's own commit() has expired.
        del vars(session)["get_bind"]
        self._swap_options()
        try:
            with current.running_hooks():
                self._listeners(session)
        except BaseException as error:
            if asks_to_exit(error):
                raise
            text = "an after_commit listener failed after its message was committed"
            log.error(text, exc_info=redacted(error))
        finally:
            self._swap_options()
            vars(session)["get_bind"] = _refuse
            session.close()


class _Callers:
    """Refuses the statements of a thread or task that has outlived its handler.

    Revoking the session is not enough, because a running flush already has the connection. Its remaining
    statements would follow the rollback, and the connection's next user would commit them.
    """

    def __init__(self, identify: Callable[[], object]) -> None:
        self._identify = identify
        self._admitted: set[object] = set()
        self._admits_all = True

    def guard(self, connection: Any) -> None:
        """The listener ends with this `Connection`, which serves one checkout from the pool."""
        event.listen(connection, "before_cursor_execute", self._check)

    def admit(self) -> None:
        """Notes that the current thread or task is the library's."""
        self._admitted.add(self._identify())

    @contextmanager
    def admitting_all(self) -> Iterator[None]:
        """Surrounds a handler, which may pass its session to other threads or tasks."""
        self.admit()
        self._admits_all = True
        try:
            yield
        finally:
            self._admits_all = False

    def _check(self, *_: object) -> None:
        if not self._admits_all and self._identify() not in self._admitted:
            _refuse()


@contextmanager
def _ending_generators() -> Iterator[None]:
    """Lets the generators of a failed handler run their cleanup while the session is still the handler's."""
    try:
        yield
    except BaseException as error:
        generators.release_generators(error)
        raise


class _Muted:
    """Stands in for the listeners of an event. They can be added and removed, but are not called."""

    def __init__(self, listeners: Any) -> None:
        self._listeners = listeners

    def __getattr__(self, name: str) -> Any:
        return getattr(self._listeners, name)

    def __call__(self, *_: object) -> None:
        pass


def _keep_on_connection(session: Session) -> None:
    """Makes the session use the inbox's connection even if an overridden `get_bind` returns the engine."""
    choose, connection = session.get_bind, cast(Connection, session.bind)

    def get_bind(*arguments: Any, **options: Any) -> object:
        bind = choose(*arguments, **options)
        return connection if bind is connection.engine else bind

    vars(session)["get_bind"] = get_bind


def _refuse(*_: object, **__: object) -> NoReturn:
    raise InvalidRequestError(ATTEMPT_ENDED)


@contextmanager
def _recording(cursors: ServerCursors, connection: Any) -> Iterator[None]:
    """Finds the cursors of `yield_per` and `stream`, and those that a handler opens directly with psycopg."""

    # The listener ends with this `Connection`, which serves one checkout from the pool.
    @event.listens_for(connection, "before_cursor_execute", named=True)
    def record(cursor: object, context: object, **_: object) -> None:
        if getattr(context, "_is_server_side", False):
            cursors.add(cursor)

    with cursors.recording(connection.connection.driver_connection, "server_cursor_factory"):
        yield


def _confirm_commit(connection: Connection) -> None:
    def ask_in_transaction(query: str, parameters: Sequence[object]) -> object:
        with connection.begin():
            return Transaction(connection).fetch(query, parameters)

    current.confirm_commit(ask_in_transaction, ask_in_transaction)


def _after_commit(connection: Connection, sessions: list[_LentSession]) -> None:
    _committed.add(connection)
    try:
        for session in sessions:
            session.after_commit()
    finally:
        _committed.discard(connection)


def _require_active(transaction: SessionTransaction | ConnectionTransaction | None) -> None:
    """The session or connection of an ended transaction would begin another one, unknown to the caller."""
    if transaction is not None and not transaction.is_active:
        raise RuntimeError("the transaction has ended: begin a new one, and pass that")


def _require_transactions(connection: Connection) -> None:
    """Keeps the engine's isolation level, unless that is AUTOCOMMIT."""
    if Transaction(connection).autocommits():
        connection.execution_options(isolation_level="READ COMMITTED")


def _unscope(sessions: Any) -> tuple[Any, Any]:
    """The factory and the registry of a scoped session. Anything else is a factory without a registry."""
    return getattr(sessions, "session_factory", sessions), getattr(sessions, "registry", None)


@contextmanager
def _current(registry: Any, session: object) -> Iterator[None]:
    """Makes a scoped session lead to the handler's session, so that its users join the transaction."""
    if registry is None:
        yield
        return
    if not isinstance(registry.createfunc, _Rejoining):
        registry.createfunc = _Rejoining(registry)
    previous = registry() if registry.has() else None
    registry.set(session)
    _Rejoining.lent[scope := _scope(registry)] = session
    try:
        yield
    finally:
        _Rejoining.lent.pop(scope, None)
        if previous is None:
            registry.clear()
        else:
            registry.set(previous)


class _Rejoining:
    """Returns the handler's session after `remove()`. A new session would use another transaction."""

    lent: ClassVar[dict[object, object]] = {}

    def __init__(self, registry: Any) -> None:
        self._registry, self._create = registry, registry.createfunc

    def __call__(self) -> object:
        session = self.lent.get(_scope(self._registry))
        return self._create() if session is None else session


def _scope(registry: Any) -> object:
    return registry, getattr(registry, "scopefunc", get_ident)()


@lru_cache(maxsize=64)
def _with_names(query: str, parameters: int) -> TextClause:
    return text(query % tuple(f"(:p{index})" for index in range(parameters)))
