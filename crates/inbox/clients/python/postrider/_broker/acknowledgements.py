"""Decides when acknowledgements are sent, and groups them. It performs no I/O and reads no clock."""

import math
from collections import Counter

#: The seconds for which an acknowledgement may wait for others.
LONGEST_WAIT = 0.2


class Acknowledgements:
    """The unacknowledged deliveries of one channel, which can have several subscriptions."""

    def __init__(self, prefetch: int, spare: int) -> None:
        """`prefetch` is that of one subscription. The workers can do without `spare` deliveries in all."""
        self._half = prefetch // 2
        self._spare = spare
        #: The subscription of each delivery tag, in the order of delivery.
        self._outstanding: dict[int, str] = {}
        self._settled: set[int] = set()
        self._unsent: Counter[str] = Counter()
        #: When `take` must be called at the latest.
        self.due = math.inf

    def deliver(self, tag: int, subscription: str) -> None:
        self._outstanding[tag] = subscription

    def settle(self, tag: int, now: float) -> None:
        subscription = self._outstanding[tag]
        self._settled.add(tag)
        self._unsent[subscription] += 1
        is_enough = self._unsent[subscription] >= self._half or len(self._settled) > self._spare
        self.due = min(self.due, now if is_enough else now + LONGEST_WAIT)

    def take(self) -> list[tuple[int, bool]]:
        """Returns the tag and the flag `multiple` of the frames that acknowledge all settled deliveries."""
        run = []
        for tag in self._outstanding:
            if tag not in self._settled:
                break
            run.append(tag)
        frames = [(run[-1], len(run) > 1)] if run else []
        frames += [(tag, False) for tag in sorted(self._settled.difference(run))]
        for tag in self._settled:
            del self._outstanding[tag]
        self._settled.clear()
        self._unsent.clear()
        self.due = math.inf
        return frames
