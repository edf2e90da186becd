"""A transaction that tells the watchdog what it is waiting for."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Literal

from . import _sql

if TYPE_CHECKING:
    from ._database import AsyncTransaction

Phase = Literal["connecting", "library", "handler", "hooks"]

NO_ANSWER = "the database has not answered in time, so its connection was given up"


class DeadlineError(TimeoutError):
    """The watchdog has ended a wait. This is an outage, whichever statement it has interrupted."""


class Watch:
    """Times are sums of the watchdog's ticks, so they do not advance while the process itself is stalled."""

    transaction: "AsyncTransaction"

    def __init__(self, number: int, caller: Any, is_heartbeat: bool) -> None:
        #: Names the transaction in an advisory lock. The SQL functions call this the process.
        self.number = number
        #: The thread or task that runs the transaction.
        self.caller = caller
        self.is_heartbeat = is_heartbeat
        self.driver: Any = None
        self.phase: Phase = "connecting"
        self.is_committing = False
        self.age = 0.0
        #: The duration of the current wait.
        self.waited = 0.0
        #: How many heartbeats in a row have found that the server is not working for this transaction.
        self.strikes = 0
        #: The watchdog has given the transaction up.
        self.expired = False
        #: The watchdog has found no way to end the wait.
        self.stuck = False
        #: How often the watchdog has cancelled the caller's task.
        self.cancellations = 0
        #: The connection has failed, so its session may linger on the server.
        self.broken = False

    def begin(self, phase: Phase) -> None:
        self.waited, self.strikes, self.phase = 0.0, 0, phase

    async def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        if self.expired:
            raise DeadlineError(NO_ANSWER)
        self.begin("library")
        try:
            return await self.transaction.fetch(query, parameters, setup)
        except Exception as error:
            self.broken |= _sql.is_connection_error(error)
            raise


# The adapters reach the watch through the context, because the public protocols have no place for it.
current: ContextVar[Watch | None] = ContextVar("postrider_watch", default=None)


def attach(driver: object) -> None:
    """Names the connection of the current transaction. Pass None before it goes back to a pool."""
    if watch := current.get():
        watch.driver = driver


def has_expired() -> bool:
    watch = current.get()
    return watch is not None and watch.expired


@contextmanager
def running_hooks() -> Iterator[None]:
    """Surrounds the application's code that runs after a commit, which has no time limit."""
    if watch := current.get():
        watch.begin("hooks")
    try:
        yield
    finally:
        if watch:
            watch.begin("library")
