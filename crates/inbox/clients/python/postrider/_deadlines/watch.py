"""What the patrol knows about one transaction."""

import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from .._database.adapters import AsyncTransaction
from .._database.proof import Ask, Proof
from .._database.routing import on_primary
from .judge import Phase

NO_ANSWER = "the database has not answered in time, so its connection was given up"


class DeadlineError(TimeoutError):
    """The patrol has ended a wait. This is an outage, whichever statement it has interrupted."""


class CrowdedError(ConnectionError):
    """A transaction got no connection, although the database is answering the loop's other ones."""


class Clock:
    """The sum of the patrol's ticks, which does not advance while the process itself is stalled."""

    def __init__(self) -> None:
        self.now = 0.0
        #: How often the database has answered the loop, and when it last did.
        self.answers = 0
        self.answered_at = 0.0


class Watch:
    transaction: AsyncTransaction

    def __init__(self, caller: Any, clock: Clock, handler_timeout: float) -> None:
        #: The thread or task that runs the transaction.
        self.caller = caller
        self._clock = clock
        self._handler_timeout = handler_timeout
        #: Keeps a handler from ending while the patrol is timing it out.
        self.lock = threading.Lock()
        self.earlier_answers = clock.answers
        self.phase: Phase = "starting"
        self._waiting_since = clock.now
        #: When the latest handler or hook was called, by `time.monotonic`.
        self.called_at = 0.0
        self._on_timeout: Callable[[], None] | None = None
        self.driver: Any = None
        self.is_connected = False
        #: A wait of this transaction has made the loop unready.
        self.in_trouble = False
        self.is_aborted = False
        self.has_timed_out = False
        #: The log says that the wait cannot be ended.
        self.has_warned = False
        #: How often the patrol has cancelled the caller's task.
        self.cancellations = 0
        self.has_failed_handler = False
        self.proof = Proof()
        #: Unlike the proof's ticket, this one stays. `has_ended` is the answer to a question about it.
        self.ticket: str | None = None
        self.has_ended = False

    @property
    def waited(self) -> float:
        return self._clock.now - self._waiting_since

    def begin(self, phase: Phase) -> None:
        self.restart_wait()
        self.phase = phase

    def restart_wait(self) -> None:
        self._waiting_since = self._clock.now

    def begin_handler(self, on_timeout: Callable[[], None]) -> None:
        with self.lock:
            self.called_at, self._on_timeout = time.monotonic(), on_timeout
            self.begin("handler")

    def end_handler(self) -> None:
        with self.lock:
            self.has_timed_out |= time.monotonic() - self.called_at > self._handler_timeout
            self._on_timeout = None
            self.begin("library")

    def time_out(self) -> None:
        self.has_timed_out = True
        if self._on_timeout:
            self._on_timeout()

    def enter_hooks(self) -> None:
        if self.phase != "handler":  # The handler itself can use an adapter.
            self.called_at = time.monotonic()
            self.begin("hooks")

    def leave_hooks(self) -> None:
        if self.phase == "hooks":
            self.begin("library")

    async def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        if self.is_aborted:
            raise DeadlineError(NO_ANSWER)
        self.restart_wait()
        value = await self.transaction.fetch(on_primary(query), parameters, list(map(on_primary, setup)))
        self._clock.answers += 1
        self._clock.answered_at = self._clock.now
        self.begin("library" if self.phase == "starting" else self.phase)
        return value

    async def fetch_with_ticket(self, query: str, parameters: Sequence[object], setup: Sequence[str]) -> Any:
        """Runs the first query of a transaction whose commit has to be proven. Its value has a ticket."""
        value = self.proof.take_ticket(await self.fetch(query, parameters, setup))
        self.ticket = self.proof.ticket
        if self._commits_itself:
            self.proof.ticket = None  # The answer to `finish` is the proof.
        return value

    async def finish(self, statement: str | None = None) -> None:
        """Runs the last statement of such a transaction."""
        self.begin("commit")
        if self._commits_itself:
            # Any statement fails in an aborted transaction, and the server then skips the commit.
            await self.fetch(f"{statement or 'select 1'}; commit", ())
        elif statement:
            await self.fetch(statement, ())

    def confirm_commit(self, ask: Ask, ask_in_transaction: Ask) -> None:
        # In another phase, the caller is an adapter that the handler itself has used.
        if self.phase == "commit":
            self.restart_wait()
            self.proof.confirm(ask, ask_in_transaction)

    @property
    def _commits_itself(self) -> bool:
        """Whether the connection is the library's own."""
        return getattr(self.transaction, "_accepts_commit", False)


class TimeLimit:
    """Surrounds a handler, and raises if that has exceeded its time limit.

    `on_timeout` is called by the patrol if it notices that before the handler returns.
    """

    def __init__(self, watch: Watch, on_timeout: Callable[[], None]) -> None:
        self._watch = watch
        self._on_timeout = on_timeout

    def __enter__(self) -> None:
        self._watch.begin_handler(self._on_timeout)

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self._watch.end_handler()
        if error is None and self._watch.has_timed_out:
            raise TimeoutError
