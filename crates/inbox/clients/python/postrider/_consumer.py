"""The blocking consumer loop.

A message is acknowledged only after it was committed or stored, and is never requeued. After a
subscription has ended, the loop subscribes again only when it can work. An outage of the database
therefore costs at most one delivery, however long it lasts.
"""

import threading
from collections.abc import Callable, Sequence
from contextlib import closing
from datetime import timedelta
from functools import partial

from ._broker.intake import Chore, Intake
from ._broker.partitions import Partitions
from ._broker.subscription import Queue
from ._database.adapters import Database
from ._handling.backoff import Outage
from ._handling.job import Job
from ._handling.relief import Relief
from ._handling.scheduler import Scheduler
from ._model import Inbox, Limits, OnOutcome
from ._processor import Handler, Processor, _complete
from ._telemetry.status import Status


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
    batch_wait: float = 0,
    on_outcome: OnOutcome | None = None,
    stop: threading.Event | None = None,
    retry_for: timedelta | None = None,
    status: Status | None = None,
    partitions: int | None = None,
) -> None:
    """Handles each message of `queue` once, and each aggregate in order, until `stop` is set.

    Pass either `database_url` or an ORM's `database`. `amqp_url` is one URL or a list.

    `handler(message, database)` receives a psycopg connection, or what the ORM's adapter supplies, and
    neither commits nor rolls back. An exception is a failure of the message. So is returning a coroutine or
    a generator, because it has not run. The library does not wait for a returned `concurrent.futures.Future`,
    so the message is acknowledged without that work.

    `SystemExit` and `KeyboardInterrupt` stop the loop without counting a failure, but an exit with a nonzero
    status counts as a crash. Your own direct subclass of `BaseException` counts as a failure, and also stops
    the loop.

    `on_outcome(message, outcome, seconds)` is called after each attempt.

    A message that fails is stored in the database and retried for `retry_for`, which defaults to three days.
    Later messages of its aggregate are stored behind it. Up to `batch_size` messages that have arrived share
    a transaction, and the first waits `batch_wait` seconds for more. `status` shows whether the loop is
    consuming.

    The first worker is this thread. If its handler exceeds `Limits.handler_timeout`, another thread replaces
    it, but this function cannot return before that call has.

    With `partitions`, the loop subscribes to `<queue>.0` and the following queues, and shares them with its
    replicas.
    """
    stop = stop or threading.Event()
    new_scheduler = partial(Scheduler, workers, batch_size, batch_wait, prefetch)
    source = Queue(amqp_url, queue, new_scheduler().prefetch, Partitions(queue, partitions))
    outage = Outage(f"cannot consume from {queue}")
    processor = Processor(
        inbox,
        handler,
        database_url,
        limits,
        stop,
        database=database,
        on_outcome=on_outcome,
        retry_for=retry_for,
        queue=queue,
    )
    processor._runner.serve_loop(workers)
    processor._runtime.fatal = fatal = list[BaseException]()
    with processor._runner.reporter.consuming(status), closing(processor):
        processor._retries.start(workers)  # They go on whether or not the loop is subscribed.
        while not processor._runtime.is_stopping():
            try:
                _Workers(processor, source, new_scheduler(), outage).run()
            except Warning:
                raise
            except Exception as error:
                if not processor._runtime.is_stopping():
                    stop.wait(outage.delay_after(error))
    if fatal:
        raise fatal[0]


class _Workers:
    """The threads that handle deliveries. They outlast a subscription, and so do their calls."""

    def __init__(self, processor: Processor, queue: Queue, scheduler: Scheduler, outage: Outage) -> None:
        self._runner = processor._runner
        self._scheduler = scheduler
        self._runtime = processor._runtime
        self._changed = threading.Condition()
        self._intake = Intake(processor._runner, queue, scheduler, outage, self._post)
        #: The caller's thread does the chores while it is free, because only it can be interrupted.
        self._caller = threading.current_thread()
        self._caller_is_busy = False
        #: The workers that have not ended. A replacement takes the place of its predecessor.
        self._working = scheduler.workers
        self._finished = threading.Event()

    def run(self) -> None:
        """Returns after a stop, or raises what has ended a worker, such as `SystemExit`."""
        try:
            for _ in range(1, self._scheduler.workers):
                self._start_worker([])
            self._work([])
            self._finished.wait()
        except BaseException as error:
            self._intake.fatal = error
            self._unsubscribe()
        if self._intake.fatal:
            raise self._intake.fatal

    def _post(self, call: Callable[[], None]) -> None:
        with self._changed:
            call()
            self._changed.notify()

    def _start_worker(self, unfinished: list[Job]) -> None:
        def work() -> None:
            self._work(unfinished)
            self._runtime.release()

        threading.Thread(target=work, name="postrider-worker", daemon=True).start()

    def _work(self, unfinished: list[Job]) -> None:
        relief = Relief(self._start_worker)
        try:
            if unfinished:
                self._handle(unfinished, relief)
            while not relief.has_started and (taken := self._take()):
                if isinstance(taken, list):
                    self._handle(taken, relief)
                else:
                    _complete(taken())
        except BaseException as error:
            self._intake.fatal = error
        with self._changed:
            self._working -= not relief.has_started
            is_last = not (relief.has_started or self._working)
        if is_last:
            self._finish()

    def _finish(self) -> None:
        """Runs on the last worker, because the caller's thread may be stuck in a handler."""
        try:
            # A handler that exits the process with an error has crashed.
            if not (isinstance(self._intake.fatal, SystemExit) and self._intake.fatal.code):
                _complete(self._runner.abandon(list(self._scheduler.jobs)))
        finally:
            self._unsubscribe()
            self._finished.set()

    def _unsubscribe(self) -> None:
        if subscription := self._intake.subscription:
            subscription.close()

    def _handle(self, jobs: list[Job], relief: Relief) -> None:
        try:
            _complete(self._runner.advance(jobs, relief))
        except BaseException as error:
            self._intake.fatal = error  # No other worker may take the jobs that are given back.
        if not relief.has_started:
            with self._changed:
                self._intake.give_back(jobs)

    def _take(self) -> list[Job] | Chore | None:
        has_waited, is_caller = False, threading.current_thread() is self._caller
        with self._changed:
            while not (self._runtime.is_stopping() or self._intake.fatal):
                taken = self._intake.take(does_chores=is_caller or self._caller_is_busy)
                if is_caller:
                    self._caller_is_busy = not isinstance(taken, float)
                if not isinstance(taken, float):
                    self._changed.notify()  # There may be work for the next worker too.
                    return taken
                if not has_waited:
                    self._intake.flush()
                has_waited = True
                self._changed.wait(min(taken, 0.2))
        return None
