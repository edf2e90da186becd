"""The asyncio consumer loop. It follows the rules described in `postrider._consumer`."""

import asyncio

from .._broker import Delivery, Queue, Subscription
from .._model import Inbox, Limits, RejectedError
from .._retry import Outage, log
from ._processor import Handler, Processor


async def consume(
    inbox: Inbox | str,
    handler: Handler,
    *,
    queue: str,
    database_url: str,
    amqp_url: str,
    limits: Limits | None = None,
    prefetch: int = 1,
) -> None:
    """Handles each message of `queue` once, in order, until the task is cancelled.

    Messages that cannot be handled go to the queue `<queue>.parked`.
    """
    source = Queue(amqp_url, queue, prefetch)
    outage = Outage(f"cannot consume from {queue}")
    processor = Processor(inbox, database_url, limits)
    try:
        while True:
            try:
                await processor.check()
                await _subscribe(processor, handler, source, outage)
            except Exception as error:
                await asyncio.sleep(outage.delay_after(error))
    finally:
        await processor.close()


async def _subscribe(processor: Processor, handler: Handler, queue: Queue, outage: Outage) -> None:
    deliveries: asyncio.Queue[Delivery | Exception] = asyncio.Queue()
    loop = asyncio.get_running_loop()
    subscription = Subscription(queue, lambda item: loop.call_soon_threadsafe(deliveries.put_nowait, item))
    try:
        while isinstance(delivery := await deliveries.get(), Delivery):
            await _settle(delivery, processor, handler, queue)
            outage.failures = 0
        raise delivery
    finally:
        await asyncio.to_thread(subscription.close)


async def _settle(delivery: Delivery, processor: Processor, handler: Handler, queue: Queue) -> None:
    try:
        outcome = await processor.process(delivery.message, handler)
        log.debug("%s: %s", delivery.message.id, outcome)
    except RejectedError as rejection:
        outage = Outage(f"cannot park message {delivery.message.id}")
        while True:
            try:
                await asyncio.to_thread(queue.park, delivery, processor.inbox.consumer, rejection)
                break
            except Exception as error:
                await asyncio.sleep(outage.delay_after(error))
    delivery.acknowledge()
