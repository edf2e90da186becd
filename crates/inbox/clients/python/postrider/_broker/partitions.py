"""Finds the queues to which a loop subscribes, and the priorities that spread them over the replicas."""

import math
import random
from contextlib import suppress
from typing import Any

from pika.exceptions import ChannelClosedByBroker
from pika.spec import ACCESS_REFUSED, NOT_FOUND

from .._telemetry.log import WarnOnce

_FIX = "set partitions to the number that was given to `postrider queue declare --partitions`"


class Partitions:
    """Without a `count`, the queue itself is the only partition."""

    def __init__(self, queue: str, count: int | None) -> None:
        self._queue = queue
        self._count = count
        self.exist = count is not None
        self._warn_once = WarnOnce()
        #: The name of each queue, and the arguments of its subscription.
        self.subscriptions: dict[str, dict[str, int]] = {queue: {}}
        if count is None:
            return
        if not isinstance(count, int) or isinstance(count, bool) or count < 1:
            raise ValueError(f"partitions must be an int of at least 1, got {count!r}")
        # Each replica prefers other partitions. The application may have seeded the global generator.
        chance = random.SystemRandom()
        self.subscriptions = {
            f"{queue}.{number}": {"x-priority": 1000 * rank + chance.randrange(1000)}
            for number, rank in enumerate(chance.sample(range(count), count))
        }

    def share_of(self, prefetch: int) -> int:
        """The prefetch of each subscription."""
        return max(4, math.ceil(prefetch / self._count)) if self._count else prefetch

    def check(self, connection: Any) -> None:
        """Raises if another number of partitions was declared."""
        if not (count := self._count):
            return
        if connection._impl.server_properties.get("version", "").startswith("3."):
            self._warn_once(
                "RabbitMQ 3 does not balance partitions: one replica handles all of them while the others"
                " stand by. Upgrade to RabbitMQ 4 to share the work."
            )
        # A subscription that failed halfway would use up a delivery of the other partitions' messages.
        for number in range(count, -1, -1):
            name = f"{self._queue}.{number}"
            exists = _exists(connection, name)
            if exists is None:
                self._warn_once(
                    "the number of partitions cannot be checked: give the user the read permission"
                    f" on {self._queue}.0 to {self._queue}.{count} (configure on RabbitMQ 4.2.6 and 4.3.0)"
                )
            elif exists != (number < count):
                problem = "exists too" if exists else "does not exist"
                raise LookupError(f"partitions is {count}, but the queue {name} {problem}: {_FIX}")

    def count_consumers(self, connection: Any, with_another: bool = False) -> int | None:
        """Returns how many consumers the queue has, or None if RabbitMQ does not tell."""
        answer = _declare(connection, next(iter(self.subscriptions)), with_another)
        return None if isinstance(answer, ChannelClosedByBroker) else int(answer.method.consumer_count)

    def explain_missing(self, connection: Any) -> None:
        """Raises if the queue is missing because it was declared with partitions."""
        if not self._count and _exists(connection, f"{self._queue}.0"):
            raise LookupError(f"the queue {self._queue} does not exist, but {self._queue}.0 does: {_FIX}")


def _exists(connection: Any, queue: str) -> bool | None:
    """Returns None if the user may not ask."""
    answer = _declare(connection, queue)
    if isinstance(answer, ChannelClosedByBroker):
        return False if answer.reply_code == NOT_FOUND else None
    return True


def _declare(connection: Any, queue: str, with_consumer: bool = False) -> Any:
    """Returns the answer to a passive declaration, or the error for a missing or forbidden queue."""
    try:
        with connection.channel() as channel:
            if with_consumer:
                # The low priority leaves any message to the loop's real consumer, which is idle.
                channel.basic_qos(prefetch_count=1)
                channel.basic_consume(queue, lambda *_: None, arguments={"x-priority": -1})
            return channel.queue_declare(queue, passive=True)
    except ChannelClosedByBroker as error:
        if error.reply_code not in (NOT_FOUND, ACCESS_REFUSED):
            raise
        # Recent versions of pika raise the same error once more.
        with suppress(ChannelClosedByBroker):
            connection.process_data_events()
        return error
