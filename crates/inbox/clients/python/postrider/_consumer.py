"""The blocking consumer loop.

A message is acknowledged only after it was committed or parked, and is never requeued. If the broker
connection is lost, the loop finishes the current message before it subscribes again. An outage of the
database or the parking queue therefore costs at most one delivery, however long it lasts.
"""

import inspect
import threading
from contextlib import closing
from queue import Empty, SimpleQueue

from ._broker import Delivery, Queue, Subscription
from ._model import Inbox, Limits, RejectedError
from ._processor import Handler, Processor
from ._retry import Outage, log


def consume(
    inbox: Inbox | str,
    handler: Handler,
    *,
    queue: str,
    database_url: str,
    amqp_url: str,
    limits: Limits | None = None,
    prefetch: int = 1,
    stop: threading.Event | None = None,
) -> None:
    """Handles each message of `queue` once, in order, until `stop` is set.

    Messages that cannot be handled go to the queue `<queue>.parked`. The handler runs on this thread.
    """
    if inspect.iscoroutinefunction(handler):
        raise TypeError("the handler is asynchronous: use postrider.aio.consume")
    stop = stop or threading.Event()
    source = Queue(amqp_url, queue, prefetch)
    outage = Outage(f"cannot consume from {queue}")
    with closing(Processor(inbox, database_url, limits, stop)) as processor:
        while not stop.is_set():
            try:
                processor.check()
                deliveries: SimpleQueue[Delivery | Exception] = SimpleQueue()
                with closing(Subscription(source, deliveries.put)):
                    while delivery := _next(deliveries, stop):
                        _settle(delivery, processor, handler, source, stop)
                        outage.failures = 0
            except Exception as error:
                if not stop.is_set():
                    stop.wait(outage.delay_after(error))


def _next(deliveries: SimpleQueue[Delivery | Exception], stop: threading.Event) -> Delivery | None:
    while not stop.is_set():
        try:
            delivery = deliveries.get(timeout=0.2)
        except Empty:
            continue
        if isinstance(delivery, Exception):
            raise delivery
        return delivery
    return None


def _settle(
    delivery: Delivery, processor: Processor, handler: Handler, queue: Queue, stop: threading.Event
) -> None:
    try:
        outcome = processor.process(delivery.message, handler)
        log.debug("%s: %s", delivery.message.id, outcome)
    except RejectedError as rejection:
        outage = Outage(f"cannot park message {delivery.message.id}")
        while True:
            try:
                queue.park(delivery, processor.inbox.consumer, rejection)
                break
            except Exception as error:
                if stop.wait(outage.delay_after(error)):
                    return
    delivery.acknowledge()
