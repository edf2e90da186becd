"""Watches every wait for the database, without a timer or a thread for each message.

The rules are in `judge`. This module collects what they need to know, and carries out their verdicts.
"""

import asyncio
import random
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from .._database import current, drivers, errors
from .._database.adapters import AsyncDatabase
from .._model import Limits, is_interruption
from .._telemetry.log import log
from .._telemetry.status import Status
from .judge import Phase, Waiting, is_overdue, judge
from .runtime import Background, Runtime, Work
from .watch import NO_ANSWER, Clock, CrowdedError, DeadlineError, Watch

#: The seconds between two looks at the open transactions.
TICK = 0.5
#: The seconds by which a deadline exceeds the statement timeout.
GRACE = 5.0
#: The seconds after which a transaction gets its first heartbeat.
_SLOW = 1
#: Longer than the pools of Django and SQLAlchemy wait for a free connection by default.
_POOL_WAIT = 35
#: The seconds without a transaction after which the watchdog ends. No pause in an outage is as long.
_IDLE = 7
#: Limits the list during a long outage. Heartbeats take the other sessions for frozen if they block anything.
_MOST_ABANDONED = 1000

_OVERDUE = "the database has not answered in time"
_NO_STANDBY = "a commit is waiting for a synchronous standby"


class Watchdog:
    """Opens the transactions of one processor, and watches them from one thread or task."""

    def __init__(
        self,
        database: AsyncDatabase,
        limits: Limits,
        runtime: Runtime,
        status: Callable[[], Status],
        heartbeats: Work,
    ) -> None:
        self._database = database
        self._runtime = runtime
        self._status = status
        self._has_timeout = limits.statement_timeout > 0
        self.deadline = limits.statement_timeout + GRACE if self._has_timeout else _POOL_WAIT
        self._clock = Clock()
        #: The numbers of aborted transactions, whose sessions may still hold locks.
        self.abandoned: deque[int] = deque(maxlen=_MOST_ABANDONED)
        self._open: set[Watch] = set()
        #: Numbers are used again, because they are part of statements that an ORM caches.
        self._free_numbers: list[int] = []
        #: Connecting has passed a deadline. A short one would never let a driver try a URL's second host.
        self._connects_slowly = False
        #: The count of answers when a problem was reported. A later answer can clear that problem.
        self._reported_at: int | None = None
        self._idle_for = 0.0
        self._lock = threading.Lock()
        self._ticking: Background | None = None
        self._heartbeats = heartbeats
        self._beating: Background | None = None

    @asynccontextmanager
    async def transaction(self, is_heartbeat: bool = False) -> AsyncIterator[Watch]:
        """Raises `CrowdedError` or `DeadlineError` in place of the errors that follow from those causes."""
        watch = self._add(is_heartbeat)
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
            watch.broken |= error is not raised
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

    def live(self) -> list[Watch]:
        """The transactions that the process still stands behind."""
        return [watch for watch in list(self._open) if not (watch.is_heartbeat or watch.is_aborted)]

    def slow(self) -> list[Watch]:
        """The transactions that need heartbeats."""
        return [it for it in self.live() if it.age >= _SLOW and it.is_connected and not it.in_hooks]

    def commits(self) -> list[Watch]:
        return [watch for watch in self._open if watch.phase == "commit" and not watch.in_hooks]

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
        """Keeps a loop from subscribing while one of its transactions is overdue."""
        if any(watch.in_trouble for watch in list(self._open)):
            raise DeadlineError(f"{_OVERDUE}, so the queue is left to other consumers")

    def raise_if_unable(self) -> None:
        """Keeps a loop from subscribing while a part of it has been unable to work for the deadline."""
        status = self._status()
        if is_overdue(status._unable_for(), self.deadline, holds=False):
            raise DeadlineError(f"the queue is left to other consumers: {status.detail}")

    def close(self) -> None:
        """Ends the heartbeats, which must not open a connection after the processor was closed."""
        self.abandoned.clear()
        self._idle_for = _IDLE
        for watch in list(self._open):
            if watch.is_heartbeat:
                drivers.shut_down(watch.driver)

    def _add(self, is_heartbeat: bool) -> Watch:
        with self._lock:
            free = self._free_numbers
            number = free.pop() if free else random.SystemRandom().randrange(1, 2**31)
            watch = Watch(number, self._runtime.caller(), self._clock, is_heartbeat)
            if self._ticking is None or self._ticking.done():
                self._ticking = self._runtime.spawn("postrider-watchdog", self._run)
            self._open.add(watch)
        return watch

    def _remove(self, watch: Watch) -> None:
        if not watch.is_heartbeat:
            self._idle_for = 0.0
        self._open.discard(watch)
        if watch.cancellations and hasattr(watch.caller, "uncancel"):
            for _ in range(watch.cancellations):
                watch.caller.uncancel()
        if not (watch.broken or watch.is_aborted):
            self._free_numbers.append(watch.number)
        self._clear_if_recovered()

    async def _run(self) -> None:
        while True:
            await self._runtime.pause(TICK)
            with self._lock:
                watches = list(self._open)
                self._clock.now += TICK
                self._idle_for += TICK
                if not watches and self._idle_for > _IDLE:
                    self.abandoned.clear()
                    self._status()._clear(self)
                    self._ticking = None
                    return
            watches = [watch for watch in watches if watch.age > TICK]
            # The signs of life of each transaction count for the verdicts on the others.
            for watch, waiting in [(watch, _look_at(watch)) for watch in watches]:
                self._examine(watch, waiting)
            self._clear_if_recovered()
            if (self.abandoned or self.slow()) and (self._beating is None or self._beating.done()):
                self._beating = self._runtime.spawn("postrider-heartbeat", self._heartbeats)

    def _examine(self, watch: Watch, waiting: Waiting) -> None:
        phase, seen, answered = self._phase_of(watch), watch.wait.seen, self._is_answered(watch)
        late = watch.waited > self._limit_of(watch) and not watch.in_hooks
        traffic, stopping = watch.traffic is not None, self._runtime.is_stopping()
        verdict = judge(phase, late, seen, waiting, traffic, answered, stopping)
        if verdict == "unready":
            self._report(watch, _NO_STANDBY if seen[-1:] == ["committing"] else _OVERDUE)
        elif verdict == "abort":
            self._report(watch, NO_ANSWER)
        elif phase != "aborted":
            watch.in_trouble &= watch.is_aborted and not answered
        if verdict in ("abort", "discard"):
            self._abort(watch)

    def _phase_of(self, watch: Watch) -> Phase:
        if watch.is_heartbeat:
            return "heartbeat"
        if watch.is_aborted and watch.phase != "starting":
            return "aborted"
        # Without a statement timeout, a statement of the library can take any time, like a commit.
        return "commit" if watch.phase == "library" and not self._has_timeout else watch.phase

    def _limit_of(self, watch: Watch) -> float:
        """The seconds for which the connection may show no sign of life."""
        if watch.is_aborted:
            return GRACE
        if not watch.is_connected and (watch.is_heartbeat or self._connects_slowly):
            return max(self.deadline, _POOL_WAIT)
        return min(self.deadline, 2 * GRACE) if watch.is_heartbeat else self.deadline

    def _is_answered(self, watch: Watch) -> bool:
        """Whether the loop is working although this transaction gets no answer."""
        clock = self._clock
        if watch.is_heartbeat or not clock.answers or clock.now - clock.answered_at > self.deadline / 2:
            return False
        others = (other for other in self.live() if other is not watch)
        return clock.answers > watch.earlier_answers or any(other.phase != "starting" for other in others)

    def _abort(self, watch: Watch) -> None:
        """Ends the wait of a transaction. Cancelling its task is the second choice."""
        if watch not in self._open:
            return
        is_repeated, watch.is_aborted = watch.is_aborted, True
        watch.restart_wait()
        self._connects_slowly |= not (watch.is_connected or watch.is_heartbeat)
        if watch.is_connected and not (is_repeated or watch.is_heartbeat):
            self.abandoned.append(watch.number)
        if drivers.shut_down(watch.driver) and not is_repeated:
            return
        if not self._runtime.interrupt(watch) and watch.in_trouble and not watch.stuck:
            watch.stuck = True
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


def _look_at(watch: Watch) -> Waiting:
    """Notes the signs of life that the driver shows, and returns whether a handler is waiting for it."""
    if watch.is_aborted or watch.phase == "starting":
        return "yes"
    earlier, traffic = watch.traffic, drivers.traffic(watch.driver)
    watch.traffic = traffic
    if earlier and traffic and traffic[0] != earlier[0]:
        watch.note_answer()
    is_waiting = drivers.is_waiting(watch.driver) if watch.phase == "handler" else True
    if is_waiting is False or (earlier and traffic and traffic != earlier):
        watch.restart_wait()
    return "unknown" if is_waiting is None else "yes" if is_waiting else "no"
