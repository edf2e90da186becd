"""The asyncio consumer loop. It follows the rules described in `postrider._consumer`."""

import asyncio
import math
from collections.abc import Sequence

from .._broker import Queue, Subscription
from .._database import AsyncDatabase
from .._model import Inbox, Limits, OnOutcome
from .._retry import Outage
from .._scheduler import Job, Scheduler
from ._processor import Handler, Processor


async def consume(
    inbox: Inbox | str,
    handler: Handler,
    *,
    queue: str,
    amqp_url: str | Sequence[str],
    database_url: str | None = None,
    database: AsyncDatabase | None = None,
    limits: Limits | None = None,
    prefetch: int | None = None,
    workers: int = 1,
    batch_size: int = 1,
    batch_wait: float = 0.01,
    on_outcome: OnOutcome | None = None,
) -> None:
    """Handles each message of `queue` once, and each aggregate in order, until the task is cancelled.

    Messages that cannot be handled go to the queue `<queue>.parked`. Up to `batch_size` messages that arrive
    within `batch_wait` seconds share a transaction.
    """
    source = Queue(amqp_url, queue, Scheduler(workers, batch_size, batch_wait, prefetch).prefetch)
    outage = Outage(f"cannot consume from {queue}")
    processor = Processor(inbox, database_url, limits, database=database, on_outcome=on_outcome)
    processor._attempts.concurrent = workers > 1
    try:
        while True:
            try:
                await processor.check()
                scheduler = Scheduler(workers, batch_size, batch_wait, prefetch)
                await _subscribe(processor, handler, source, scheduler, outage)
            except Exception as error:
                await asyncio.sleep(outage.delay_after(error))
    finally:
        await processor.close()


async def _subscribe(
    processor: Processor, handler: Handler, queue: Queue, scheduler: Scheduler, outage: Outage
) -> None:
    """Raises the error that ended the subscription."""
    loop = asyncio.get_running_loop()
    changed = asyncio.Event()
    tasks: set[asyncio.Task[None]] = set()

    def receive(item: Job | Exception) -> None:
        scheduler.receive(item)
        changed.set()

    def on_done(task: asyncio.Task[None]) -> None:
        tasks.discard(task)
        changed.set()

    async def work(jobs: list[Job]) -> None:
        try:
            if not jobs[0].rejection:
                await processor._attempt(jobs, handler)
            if jobs[0].rejection:
                await asyncio.to_thread(queue.try_to_park, jobs[0], processor.inbox.consumer)
        finally:
            if settled := scheduler.give_back(jobs):
                subscription.acknowledge(settled)
                outage.failures = 0

    subscription = Subscription(queue, lambda item: loop.call_soon_threadsafe(receive, item))
    try:
        while not (scheduler.finished and scheduler.error):
            taken = scheduler.take() if len(tasks) < scheduler.workers else math.inf
            if isinstance(taken, list):
                tasks.add(task := asyncio.create_task(work(taken)))
                task.add_done_callback(on_done)
                continue
            timer = loop.call_later(min(taken, 60), changed.set)
            await changed.wait()
            timer.cancel()
            changed.clear()
        raise scheduler.error
    finally:
        await processor._cancel(tasks)
        await processor._abandon(list(scheduler.jobs))
        await asyncio.to_thread(subscription.close)
