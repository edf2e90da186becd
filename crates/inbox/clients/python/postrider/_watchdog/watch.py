"""What the watchdog knows about one transaction."""

from collections.abc import Sequence
from typing import Any

from .._database import errors
from .._database.adapters import AsyncTransaction
from .._database.proof import Ask, Proof, with_ticket
from .._database.routing import on_primary
from .judge import Phase, Seen

NO_ANSWER = "the database has not answered in time, so its connection was given up"


class DeadlineError(TimeoutError):
    """The watchdog has ended a wait. This is an outage, whichever statement it has interrupted."""


class CrowdedError(ConnectionError):
    """A transaction got no connection, although the database is answering the loop's other ones."""


class Clock:
    """The sum of the watchdog's ticks, which does not advance while the process itself is stalled."""

    def __init__(self) -> None:
        self.now = 0.0
        #: How often the database has answered the loop, and when it last did.
        self.answers = 0
        self.answered_at = 0.0

    def count_answer(self) -> None:
        self.answers += 1
        self.answered_at = self.now


class Wait:
    """A period without a sign of life. Each sign starts a new one, which makes late observations void."""

    def __init__(self, since: float) -> None:
        self.since = since
        #: The last two observations.
        self.seen: list[Seen] = []


class Watch:
    transaction: AsyncTransaction

    def __init__(self, number: int, caller: Any, clock: Clock, is_heartbeat: bool) -> None:
        #: Marks the session with an advisory lock. The SQL functions call this the process.
        self.number = number
        #: The thread or task that runs the transaction.
        self.caller = caller
        self.is_heartbeat = is_heartbeat
        self._clock = clock
        self.started = clock.now
        self.earlier_answers = clock.answers
        self.phase: Phase = "starting"
        self.wait = Wait(clock.now)
        self.driver: Any = None
        self.is_connected = False
        #: The application's code is running after the commit.
        self.in_hooks = False
        #: The bytes that the connection had received and sent at the last tick, if that is known.
        self.traffic: tuple[int, int] | None = None
        #: The last verdict was not "wait".
        self.in_trouble = False
        self.is_aborted = False
        #: The watchdog has found no way to end the wait.
        self.stuck = False
        #: How often the watchdog has cancelled the caller's task.
        self.cancellations = 0
        #: The connection has failed, so its session may linger on the server.
        self.broken = False
        self.has_failed_handler = False
        self.proof = Proof()

    @property
    def age(self) -> float:
        return self._clock.now - self.started

    @property
    def waited(self) -> float:
        return self._clock.now - self.wait.since

    def begin(self, phase: Phase) -> None:
        self.restart_wait()
        self.phase = phase

    def enter_hooks(self) -> None:
        self.in_hooks = True

    def leave_hooks(self) -> None:
        self.begin("library")
        self.in_hooks = False

    def restart_wait(self) -> None:
        self.wait = Wait(self._clock.now)

    def note_answer(self) -> None:
        self.restart_wait()
        if not self.is_heartbeat:
            self._clock.count_answer()

    async def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        if self.is_aborted:
            raise DeadlineError(NO_ANSWER)
        self.begin("library" if self.phase == "handler" else self.phase)
        try:
            value = await self.transaction.fetch(on_primary(query), parameters, list(map(on_primary, setup)))
        except Exception as error:
            self.broken |= errors.is_connection_error(error)
            raise
        self.note_answer()
        if self.phase == "starting":
            self.phase = "library"
        return value

    async def fetch_with_ticket(self, query: str, parameters: Sequence[object], setup: Sequence[str]) -> Any:
        """Runs the first query of a transaction whose commit has to be proven."""
        if self._commits_itself:
            return await self.fetch(query, parameters, setup)
        return self.proof.take_ticket(await self.fetch(with_ticket(query), parameters, setup))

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
