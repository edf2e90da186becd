"""Gives every wait for the database a deadline, without a timer or a thread for each message."""

import asyncio
import math
import random
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from . import _drivers, _watch
from ._database import AsyncDatabase
from ._model import Limits
from ._reporter import Reporter
from ._retry import log
from ._runtime import Background, Runtime, Work
from ._watch import NO_ANSWER, DeadlineError, Watch

#: The seconds between two looks at the open transactions.
TICK = 0.5
#: The seconds by which a deadline exceeds the statement timeout.
GRACE = 5.0
#: The seconds after which a transaction gets its first heartbeat.
_SLOW = 2
#: Longer than the pools of Django and SQLAlchemy wait for a free connection by default.
_POOL_WAIT = 35
#: The seconds without a transaction after which the watchdog ends. No pause in an outage is as long.
_IDLE = 7


class NoConnectionError(DeadlineError):
    """The deadline has passed before there was a connection. The pool may just be too small."""


class Watchdog:
    """Opens the transactions of one processor, and watches them from one thread or task."""

    def __init__(
        self,
        database: AsyncDatabase,
        limits: Limits,
        runtime: Runtime,
        reporter: Reporter,
        heartbeats: Work,
    ) -> None:
        self._database = database
        self._runtime = runtime
        self._reporter = reporter
        self._has_timeout = limits.statement_timeout > 0
        self.deadline = limits.statement_timeout + GRACE if self._has_timeout else _POOL_WAIT
        #: The numbers of expired transactions, whose sessions may still hold locks.
        self.abandoned: set[int] = set()
        self._open: set[Watch] = set()
        #: Numbers are used again, because they are part of statements that an ORM caches.
        self._free_numbers: list[int] = []
        #: Connecting has passed a deadline. A short one would never let a driver try a URL's second host.
        self._connects_slowly = False
        self._idle_for = 0.0
        self._lock = threading.Lock()
        self._ticking: Background | None = None
        self._heartbeats = heartbeats
        self._beating: Background | None = None

    @asynccontextmanager
    async def transaction(self, is_heartbeat: bool = False) -> AsyncIterator[Watch]:
        """Raises `DeadlineError` in place of any error that follows from an expired deadline."""
        watch = self._add(is_heartbeat)
        token = _watch.current.set(watch)
        raised: BaseException | None = None
        try:
            async with self._database.transaction() as watch.transaction:
                try:
                    yield watch
                    watch.is_committing = True
                except BaseException as error:
                    raised = error
                    raise
                finally:
                    watch.begin("library")
            if not any(other.expired for other in list(self._open)):
                self._reporter.status._clear(self)
        except BaseException as error:
            watch.broken |= error is not raised
            is_interrupted = watch.cancellations and isinstance(error, asyncio.CancelledError)
            if watch.expired and (is_interrupted or isinstance(error, Exception)):
                kind = NoConnectionError if watch.phase == "connecting" else DeadlineError
                raise kind(NO_ANSWER) from None
            raise
        finally:
            self._remove(watch)
            _watch.current.reset(token)

    def slow(self) -> list[Watch]:
        """The transactions that need heartbeats."""
        return [
            watch
            for watch in list(self._open)
            if watch.age >= _SLOW
            and watch.phase in ("library", "handler")
            and not (watch.is_heartbeat or watch.expired)
        ]

    def limit_of(self, watch: Watch) -> float:
        """The seconds that the current wait may take."""
        if watch.phase in ("handler", "hooks"):
            return math.inf
        if watch.expired:
            return GRACE
        if watch.phase == "connecting":
            is_patient = watch.is_heartbeat or self._connects_slowly
            return max(self.deadline, _POOL_WAIT) if is_patient else self.deadline
        if watch.is_heartbeat:
            return min(self.deadline, 2 * GRACE)
        return self.deadline if self._has_timeout else math.inf

    def expire(self, watch: Watch) -> None:
        """Ends the wait of a transaction. Cancelling its task is the second choice."""
        if watch not in self._open:
            return
        is_repeated, watch.expired, watch.waited = watch.expired, True, 0.0
        self._connects_slowly |= watch.phase == "connecting"
        if not (watch.is_heartbeat and watch.phase == "connecting"):
            self.report(NO_ANSWER)
        if _drivers.shut_down(watch.driver) and not is_repeated:
            return
        if not (self._runtime.interrupt(watch) or watch.is_heartbeat or watch.stuck):
            watch.stuck = True
            log.warning("a wait for the database cannot be ended: set the driver's own timeouts")

    def commits(self) -> list[Watch]:
        return [watch for watch in self._open if watch.is_committing and watch.phase == "library"]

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
                    self.expire(watch)
            await self._runtime.pause(GRACE / 100)

    def report(self, problem: str) -> None:
        """Makes the status `database` until a transaction commits."""
        self._reporter.status._set(self, "database", problem)

    def raise_if_stuck(self) -> None:
        if any(watch.stuck for watch in list(self._open)):
            raise DeadlineError("the database does not answer, so the queue is left to other consumers")

    def close(self) -> None:
        """Ends the heartbeats, which must not open a connection after the processor was closed."""
        self.abandoned.clear()
        self._idle_for = _IDLE
        for watch in list(self._open):
            if watch.is_heartbeat:
                _drivers.shut_down(watch.driver)

    def _add(self, is_heartbeat: bool) -> Watch:
        with self._lock:
            free = self._free_numbers
            number = free.pop() if free else random.SystemRandom().randrange(1, 2**31)
            watch = Watch(number, self._runtime.caller(), is_heartbeat)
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
        if watch.expired and watch.phase != "connecting" and not watch.is_heartbeat:
            self.abandoned.add(watch.number)
        elif not (watch.broken or watch.expired):
            self._free_numbers.append(watch.number)

    async def _run(self) -> None:
        while True:
            await self._runtime.pause(TICK)
            with self._lock:
                watches = list(self._open)
                self._idle_for += TICK
                if not watches and self._idle_for > _IDLE:
                    self.abandoned.clear()
                    self._reporter.status._clear(self)
                    self._ticking = None
                    return
            for watch in watches:
                watch.age += TICK
                watch.waited += TICK
                if watch.waited > self.limit_of(watch):
                    self.expire(watch)
            if (self.abandoned or self.slow()) and (self._beating is None or self._beating.done()):
                self._beating = self._runtime.spawn("postrider-heartbeat", self._heartbeats)
