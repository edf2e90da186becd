"""The blocking consumer loop.

A message is acknowledged only after it was committed or parked, and is never requeued. If the broker
connection is lost, the loop finishes the messages that it has begun before it subscribes again. An outage of
the database or the parking queue therefore costs at most one delivery, however long it lasts.
"""

import inspect
import threading
from collections.abc import Sequence
from contextlib import closing

from ._broker import Queue, Subscription
from ._database import Database
from ._model import Inbox, Limits, OnOutcome
from ._processor import Handler, Processor
from ._retry import Outage
from ._scheduler import Job, Scheduler


def consume(
    inbox: Inbox | str,
    handler: Handler,
    *,
    queue: str,
    amqp_url: str | Sequence[str],
    database_url: str | None = None,
    database: Database | None = None,
    limits: Limits | None = None,
    prefetch: int | None = None,
    workers: int = 1,
    batch_size: int = 1,
    batch_wait: float = 0.01,
    on_outcome: OnOutcome | None = None,
    stop: threading.Event | None = None,
) -> None:
    """Handles each message of `queue` once, and each aggregate in order, until `stop` is set.

    Messages that cannot be handled go to the queue `<queue>.parked`. The first worker is this thread. Up to
    `batch_size` messages that arrive within `batch_wait` seconds share a transaction.
    """
    if inspect.iscoroutinefunction(handler):
        raise TypeError("the handler is asynchronous: use postrider.aio.consume")
    stop = stop or threading.Event()
    source = Queue(amqp_url, queue, Scheduler(workers, batch_size, batch_wait, prefetch).prefetch)
    outage = Outage(f"cannot consume from {queue}")
    processor = Processor(inbox, database_url, limits, stop, database=database, on_outcome=on_outcome)
    processor._attempts.concurrent = workers > 1
    with closing(processor):
        while not stop.is_set():
            try:
                processor.check()
                scheduler = Scheduler(workers, batch_size, batch_wait, prefetch)
                _Session(processor, handler, source, scheduler, stop, outage).run()
            except Exception as error:
                if not stop.is_set():
                    stop.wait(outage.delay_after(error))


class _Session:
    """One subscription and its worker threads."""

    def __init__(
        self,
        processor: Processor,
        handler: Handler,
        queue: Queue,
        scheduler: Scheduler,
        stop: threading.Event,
        outage: Outage,
    ) -> None:
        self._processor = processor
        self._handler = handler
        self._queue = queue
        self._scheduler = scheduler
        self._stop = stop
        self._outage = outage
        self._changed = threading.Condition()
        #: What ended a worker, such as `SystemExit`. It ends the others too.
        self._fatal: BaseException | None = None
        self._subscription = Subscription(queue, self._receive)

    def run(self) -> None:
        """Returns after a stop, or raises the error that ended the subscription."""
        with closing(self._subscription):
            others = [
                threading.Thread(
                    target=self._work_and_release, name=f"postrider-worker-{number}", daemon=True
                )
                for number in range(1, self._scheduler.workers)
            ]
            for thread in others:
                thread.start()
            self._work()
            for thread in others:
                thread.join()
            # A handler that exits the process has crashed.
            if not isinstance(self._fatal, SystemExit):
                self._processor._abandon(list(self._scheduler.jobs))
        if error := self._fatal or self._scheduler.error:
            raise error

    def _receive(self, item: Job | Exception) -> None:
        with self._changed:
            self._scheduler.receive(item)
            self._changed.notify()

    def _work_and_release(self) -> None:
        self._work()
        self._processor._database.release()

    def _work(self) -> None:
        try:
            while jobs := self._take():
                if not jobs[0].rejection:
                    self._processor._attempt(jobs, self._handler)
                self._queue.try_to_park(jobs[0], self._processor.inbox.consumer)
                with self._changed:
                    settled = self._scheduler.give_back(jobs)
                self._subscription.acknowledge(settled)
                if settled:
                    self._outage.failures = 0
        except BaseException as error:
            self._fatal = error

    def _take(self) -> list[Job]:
        with self._changed:
            while not (self._stop.is_set() or self._fatal or self._scheduler.finished):
                taken = self._scheduler.take()
                if isinstance(taken, list):
                    self._changed.notify()  # There may be work for the next worker too.
                    return taken
                self._changed.wait(min(taken, 0.2))
        return []
