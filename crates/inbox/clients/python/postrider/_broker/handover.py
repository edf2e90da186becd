"""Collects what `must_resign` needs to know about the other consumers of a queue.

RabbitMQ does not count the standbys of a quorum queue. A count therefore shows that a loop is the last only
if the broker is known to count all consumers, which a second consumer of the loop's own can reveal.
"""

import math
import random
import time
from collections.abc import Callable

from .._deadlines.judge import Peers, is_overdue, must_resign
from .._telemetry.status import Status

#: The longest pause in seconds before the consumers are counted. It is random, so that loops with the same
#: outage leave one after another.
_SPREAD = 2

#: Asks for the number of the queue's consumers. With a true argument, it adds one of its own meanwhile.
Count = Callable[[bool], int | None]

LEFT = "the queue is left to other consumers"


class LeftError(Exception):
    """The loop has no subscription, because other consumers may be able to work."""


class ResignedError(LeftError):
    """The loop has just given up its subscription."""


class Handover:
    def __init__(self, deadline: float, partitions: bool) -> None:
        self._deadline = deadline
        self._partitions = partitions
        self._joined_at = -math.inf
        self._redelivered_at = -math.inf
        #: The last count of the other consumers in this outage.
        self._others: int | None = None
        self._count_at: float | None = None
        #: Whether the broker counts all consumers, or None if that is unknown for this subscription.
        self._counts_all: bool | None = None

    def note_subscription(self) -> None:
        self._counts_all = None
        self.note_joined()

    def note_joined(self) -> None:
        """Notes that this loop or another subscribes."""
        self._joined_at = time.monotonic()

    def note_redelivery(self) -> None:
        self._redelivered_at = time.monotonic()

    def check(self, status: Status, holds: Callable[[], bool], count: Count) -> None:
        """Raises if the loop must give up its subscription."""
        if self._counts_all is None and status._unable_for() and not (self._partitions or holds()):
            self._counts_all = (count(True) or 0) > 1
        if not is_overdue(status._unable_for(), self._deadline, holds()):
            self._others = self._count_at = None
            return
        if self._count_at is None:
            # The application may have seeded the global generator.
            self._count_at = time.monotonic() + random.SystemRandom().uniform(0, _SPREAD)
        if time.monotonic() < self._count_at:
            return
        consumers, self._count_at = count(False), None
        if consumers == 0:
            return  # A quorum queue reports that if its leader is slow.
        others = None if consumers is None else consumers - 1
        if others is not None and self._others is not None and others > self._others:
            self.note_joined()
        self._others, now = others, time.monotonic()
        times = now - self._joined_at, now - self._redelivered_at
        peers = Peers(*times, self._partitions, alone=bool(self._counts_all) and others == 0)
        if must_resign(status._unable_for(), self._deadline, holds(), peers):
            self.note_joined()  # The loop may return at once, if the queue has no other consumer.
            raise ResignedError(f"{LEFT}: {status.detail}")
