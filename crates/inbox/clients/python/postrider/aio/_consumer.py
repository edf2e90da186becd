"""The asyncio consumer loop. It follows the rules described in `postrider._consumer`."""

import asyncio
import math
from collections.abc import Callable, Coroutine, Sequence
from contextvars import copy_context
from datetime import timedelta
from functools import partial
from typing import Any

from .._broker.intake import Intake
from .._broker.partitions import Partitions
from .._broker.subscription import Queue
from .._database.adapters import AsyncDatabase
from .._handling.backoff import Outage
from .._handling.job import Job
from .._handling.relief import Relief
from .._handling.scheduler import Scheduler
from .._model import Inbox, Limits, OnOutcome, asks_to_exit, is_standard_exit
from .._telemetry.status import Status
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
    batch_wait: float = 0,
    on_outcome: OnOutcome | None = None,
    retry_for: timedelta | None = None,
    status: Status | None = None,
    partitions: int | None = None,
) -> None:
    """Handles each message of `queue` once, and each aggregate in order, until the task is cancelled.

    The arguments and the handler's rules are those of `postrider.consume`, but your own subclass of
    `BaseException` does not stop this loop. The library does not wait for a task that the handler returns,
    so the message is acknowledged without that work.

    A message that fails is stored in the database and retried for `retry_for`, which defaults to three days.
    Later messages of its aggregate are stored behind it. Up to `batch_size` messages that have arrived share
    a transaction, and the first waits `batch_wait` seconds for more. `status` shows whether the loop is
    consuming.

    With `partitions`, the loop subscribes to `<queue>.0` and the following queues, and shares them with its
    replicas.
    """
    new_scheduler = partial(Scheduler, workers, batch_size, batch_wait, prefetch)
    source = Queue(amqp_url, queue, new_scheduler().prefetch, Partitions(queue, partitions))
    outage = Outage(f"cannot consume from {queue}")
    processor = Processor(
        inbox,
        handler,
        database_url,
        limits,
        database=database,
        on_outcome=on_outcome,
        retry_for=retry_for,
        queue=queue,
    )
    processor._runner.serve_loop(workers)
    with processor._runner.reporter.consuming(status):
        processor._retries.start(workers)  # They go on whether or not the loop is subscribed.
        try:
            while True:
                try:
                    await _work_on_deliveries(processor, source, new_scheduler(), outage)
                except Warning:
                    raise
                except Exception as error:
                    await asyncio.sleep(outage.delay_after(error))
        finally:
            await processor.close()


async def _work_on_deliveries(
    processor: Processor, queue: Queue, scheduler: Scheduler, outage: Outage
) -> None:
    """Runs until it is cancelled, through any number of subscriptions."""
    loop = asyncio.get_running_loop()
    context = copy_context()  # The patrol, which starts replacements, has another.
    has_finished = False
    changed = asyncio.Event()
    tasks: set[asyncio.Task[None]] = set()

    def post(call: Callable[[], None]) -> None:
        loop.call_soon_threadsafe(apply, call)

    def apply(call: Callable[[], None]) -> None:
        call()
        changed.set()

    intake = Intake(processor._runner, queue, scheduler, outage, post)

    def on_done(task: asyncio.Task[None]) -> None:
        nonlocal has_finished
        has_finished = True
        tasks.discard(task)
        changed.set()

    def start(coroutine: Coroutine[Any, Any, None]) -> None:
        tasks.add(task := asyncio.create_task(coroutine, context=context.copy()))
        task.add_done_callback(on_done)

    async def work(jobs: list[Job]) -> None:
        def replace(unfinished: list[Job]) -> None:
            tasks.discard(task)
            start(work(unfinished))

        task, relief = asyncio.current_task(), Relief(replace)
        try:
            await processor._runner.advance(jobs, relief)
        except Warning as warning:
            intake.fatal = warning
        except BaseException as error:
            # Only Python's own exits leave a task. Any other is a failure, which has been recorded.
            if is_standard_exit(error) or not asks_to_exit(error):
                raise
        finally:
            if not relief.has_started:
                intake.give_back(jobs)

    try:
        while not intake.fatal:
            taken = intake.take() if len(tasks) < scheduler.workers else math.inf
            if not isinstance(taken, float):
                start(work(taken) if isinstance(taken, list) else taken())
                has_finished = False
                continue
            if has_finished:
                intake.flush()
                has_finished = False
            timer = loop.call_later(taken, changed.set) if taken < math.inf else None
            await changed.wait()
            if timer:
                timer.cancel()
            changed.clear()
        raise intake.fatal
    except BaseException as error:
        intake.fatal = error
        raise
    finally:
        await processor._cancel(lambda: tasks)
        await processor._abandon(list(scheduler.jobs))
        if intake.subscription:
            await asyncio.to_thread(intake.subscription.close)
