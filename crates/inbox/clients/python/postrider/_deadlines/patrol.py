"""Enforces the time limits of all open transactions, without a timer or a thread for each message."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from .._database import current, drivers, errors
from .._database.adapters import AsyncDatabase
from .._database.proof import QUESTION
from .._model import Limits, is_interruption
from .._telemetry import tracing
from .._telemetry.log import log
from .._telemetry.status import Status
from .judge import Phase, is_overdue, judge
from .runtime import Background, Runtime
from .watch import NO_ANSWER, Clock, CrowdedError, DeadlineError, Watch

#: The seconds between two looks at the open transactions.
TICK = 0.5
#: The seconds by which a deadline exceeds the statement timeout.
GRACE = 5.0
#: Longer than the pools of Django and SQLAlchemy wait for a free connection by default.
_POOL_WAIT = 35
#: The seconds without a transaction after which the patrol ends. No pause in an outage is as long.
_IDLE = 7
#: The seconds between the questions about a late commit or a slow handler.
_ASK_EVERY = 2
#: A loop is not ready with this many stuck calls in addition to one for each worker.
_SPARE_STUCK = 8

_LATE_COMMIT = "a commit has not been answered in time, and may be waiting for a synchronous standby"
_STUCK_CALLS = "calls of the handler have not returned after their time limit: restart the process"
_STUCK_HOOK = "a hook after the commit has not returned within the handler's time limit"


class Patrol:
    """Opens the transactions of one processor, and watches them from one thread or task."""

    def __init__(
        self, database: AsyncDatabase, limits: Limits, runtime: Runtime, status: Callable[[], Status]
    ) -> None:
        self._database = database
        self._runtime = runtime
        self._status = status
        self._handler_timeout = limits.handler_timeout
        self.deadline = (limits.statement_timeout or limits.handler_timeout) + GRACE
        self.workers = 1
        self._clock = Clock()
        self._open: set[Watch] = set()
        #: Connecting has passed a deadline. A short one would never let a driver try a URL's second host.
        self._connects_slowly = False
        #: The count of answers when a problem was reported. A later answer can clear that problem.
        self._reported_at: int | None = None
        self._idle_for = 0.0
        self._lock = threading.Lock()
        self._ticking: Background | None = None
        self._asking: Background | None = None

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Watch]:
        """Raises `CrowdedError` or `DeadlineError` in place of the errors that follow from those causes."""
        watch = self._add()
        token = current.watched.set(watch)
        raised: BaseException | None = None
        try:
            async with self._database.transaction() as watch.transaction:
                watch.is_connected = True
                try:
                    yield watch
                except BaseException as error:
                    raised = error
                    watch.begin("starting" if watch.phase == "starting" else "library")
                    raise
                watch.begin("commit")
            if raised is not None:
                raise raised  # The adapter has swallowed the error.
        except BaseException as error:
            stops = self._runtime.is_stopping()
            if raised is not None and is_interruption(raised, stops) and not is_interruption(error, stops):
                raise raised from raised.__cause__  # A failed rollback must not hide a request to stop.
            is_interrupted = watch.cancellations and isinstance(error, asyncio.CancelledError)
            is_late = watch.is_aborted and (is_interrupted or isinstance(error, Exception))
            is_refused = isinstance(error, Exception) and errors.is_refusal(error)
            if (is_late or is_refused) and watch.phase == "starting" and self._is_answered(watch):
                raise CrowdedError("none became free in time" if is_late else errors.explain(error)) from None
            if is_late:
                raise DeadlineError(NO_ANSWER) from None
            raise
        finally:
            self._remove(watch)
            current.watched.reset(token)

    async def ask_about(self, ticket: str) -> object:
        """Sends no setup, which could fail in the transaction of a test. The question takes no lock."""
        async with self.transaction() as watch:
            return await watch.fetch(QUESTION, [ticket])

    def commits(self) -> list[Watch]:
        return [watch for watch in list(self._open) if watch.phase == "commit"]

    async def finish_commits(self) -> None:
        """Waits for the running commits, and gives up those that take long. Call it before cancelling tasks.

        A driver passes a cancellation on to the server. That would end a commit's wait for a synchronous
        standby, and another consumer would acknowledge a message whose effect a failover can still lose.
        """
        for step in range(110):
            if not (commits := self.commits()):
                return
            if step == 100:
                for watch in commits:
                    self._abort(watch)
            await self._runtime.pause(GRACE / 100)

    def raise_if_in_trouble(self) -> None:
        """Keeps a loop from subscribing while one of its transactions is late."""
        if any(watch.in_trouble for watch in list(self._open)):
            raise DeadlineError(
                "the database has not answered in time, so the queue is left to other consumers"
            )

    def raise_if_unable(self) -> None:
        """Keeps a loop from subscribing while a part of it has been unable to work for the deadline."""
        status = self._status()
        if is_overdue(status._unable_for(), self.deadline, holds=False):
            raise DeadlineError(f"the queue is left to other consumers: {status.detail}")

    def _add(self) -> Watch:
        watch = Watch(self._runtime.caller(), self._clock, self._handler_timeout)
        with self._lock:
            if self._ticking is None or self._ticking.done():
                self._ticking = self._runtime.spawn("postrider-deadlines", self._run)
            self._open.add(watch)
        return watch

    def _remove(self, watch: Watch) -> None:
        self._idle_for = 0.0
        self._open.discard(watch)
        if watch.cancellations and hasattr(watch.caller, "uncancel"):
            for _ in range(watch.cancellations):
                watch.caller.uncancel()
        self._status()._clear(watch)
        self._clear_if_recovered()

    async def _run(self) -> None:
        while True:
            await self._runtime.pause(TICK)
            with self._lock:
                watches = list(self._open)
                self._clock.now += TICK
                self._idle_for += TICK
                if not watches and self._idle_for > _IDLE:
                    self._status()._clear(self)
                    self._ticking = None
                    return
            stuck = sum(watch.has_timed_out for watch in watches)
            if stuck >= self.workers + _SPARE_STUCK:
                self._status()._set(_STUCK_CALLS, "stuck", f"{stuck} {_STUCK_CALLS}")
            else:
                self._status()._clear(_STUCK_CALLS)
            for watch in watches:
                with watch.lock:
                    if not watch.has_timed_out:
                        self._examine(watch)
            if (self._asking is None or self._asking.done()) and any(map(self._is_in_doubt, watches)):
                self._asking = self._runtime.spawn("postrider-questions", self._ask)
            self._clear_if_recovered()

    def _examine(self, watch: Watch) -> None:
        phase, answered = _phase_of(watch), self._is_answered(watch)
        match judge(
            phase, self._is_late(watch, phase), answered, watch.has_ended, self._runtime.is_stopping()
        ):
            case "wait" if phase != "aborted":
                watch.in_trouble &= watch.is_aborted and not answered
            case "time_out":
                self._abort(watch)
                self._runtime.interrupt(watch)
                watch.time_out()
            case "stuck":
                self._status()._set(watch, "stuck", _STUCK_HOOK)
            case "unready":
                self._report(watch, _LATE_COMMIT)
            case "disconnect" if watch in self._open:
                drivers.shut_down(watch.driver)
            case "abort":
                self._report(watch, NO_ANSWER)
                self._abort(watch)
            case "discard":
                self._abort(watch)

    def _is_in_doubt(self, watch: Watch) -> bool:
        """Whether to ask the server about a transaction. A slow handler is no reason to wait for a pool."""
        if watch not in self._open or watch.has_timed_out:
            return False
        if watch.phase == "handler" and watch.waited > _ASK_EVERY:
            return sum(not other.has_timed_out for other in list(self._open)) < 2 * self.workers
        return watch.phase == "commit" and watch.in_trouble

    async def _ask(self) -> None:
        """Tells a wait for a standby or a slow handler from a connection or a server that has gone silent."""
        try:
            for watch in filter(self._is_in_doubt, list(self._open)):
                if not watch.ticket:
                    continue
                is_commit = watch.phase == "commit"
                try:
                    with tracing.suppressed():
                        answer = await self.ask_about(watch.ticket)
                    watch.has_ended = answer != "in progress" if is_commit else answer == "unknown"
                except Exception:
                    # Connecting has a shorter time limit of its own.
                    if not is_commit and self._clock.now - self._clock.answered_at > self.deadline:
                        self._report(watch, NO_ANSWER)
        finally:
            self._runtime.release()
        await self._runtime.pause(_ASK_EVERY)

    def _is_late(self, watch: Watch, phase: Phase) -> bool:
        if phase in ("handler", "hooks"):
            return time.monotonic() - watch.called_at > self._handler_timeout
        if watch.is_aborted:
            return watch.waited > GRACE
        is_patient = self._connects_slowly and not watch.is_connected
        return watch.waited > max(self.deadline, _POOL_WAIT if is_patient else 0)

    def _is_answered(self, watch: Watch) -> bool:
        """Whether the loop is working although this transaction gets no answer."""
        clock = self._clock
        if not clock.answers or clock.now - clock.answered_at > self.deadline / 2:
            return False
        others = (other for other in list(self._open) if other is not watch and not other.is_aborted)
        return clock.answers > watch.earlier_answers or any(other.phase != "starting" for other in others)

    def _abort(self, watch: Watch) -> None:
        """Ends the wait of a transaction. Cancelling its task is the second choice."""
        if watch not in self._open:
            return
        is_repeated, watch.is_aborted = watch.is_aborted, True
        watch.restart_wait()
        self._connects_slowly |= not watch.is_connected
        if (drivers.shut_down(watch.driver) and not is_repeated) or watch.phase == "handler":
            return
        if not self._runtime.interrupt(watch) and watch.in_trouble and not watch.has_warned:
            watch.has_warned = True
            log.warning("a wait for the database cannot be ended: set the driver's own timeouts")

    def _report(self, watch: Watch, problem: str) -> None:
        watch.in_trouble = True
        self._reported_at = self._clock.answers
        self._status()._set(self, "database", problem, self.deadline)

    def _clear_if_recovered(self) -> None:
        if self._reported_at is None or self._clock.answers == self._reported_at:
            return
        if not any(watch.in_trouble for watch in list(self._open)):
            self._reported_at = None
            self._status()._clear(self)


def _phase_of(watch: Watch) -> Phase:
    if watch.is_aborted and watch.phase != "starting":
        return "aborted"
    # Only a commit that has a ticket waits for standbys.
    return "library" if watch.phase == "commit" and not watch.ticket else watch.phase
