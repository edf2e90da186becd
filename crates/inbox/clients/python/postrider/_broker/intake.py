"""Keeps a consumer loop subscribed for as long as it can work."""

import time
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from .._deadlines.judge import may_return
from .._handling.backoff import Outage
from .._handling.job import Job
from .._handling.runner import Runner
from .._handling.scheduler import Scheduler
from .handover import Handover, ResignedError
from .subscription import Queue, Subscription

#: The seconds after which a loop without a subscription looks at its unfinished jobs again.
_RECHECK = 0.25

Chore = Callable[[], Coroutine[Any, Any, None]]


class Intake:
    """Hands out the work of a loop: messages, and the chore of subscribing.

    Only a free worker asks for work. A loop whose workers all hang therefore does not subscribe again, and
    leaves the queue to other processes.

    The methods must not be called concurrently. Other threads and the chore pass their calls to `post`,
    which ensures that and then wakes a worker.
    """

    def __init__(
        self,
        runner: Runner,
        queue: Queue,
        scheduler: Scheduler,
        outage: Outage,
        post: Callable[[Callable[[], None]], object],
    ) -> None:
        self._runner = runner
        self._queue = queue
        self._scheduler = scheduler
        self._outage = outage
        self._post = post
        self._handover = Handover(runner.calls.patrol.deadline, queue.partitions.exist)
        self.subscription: Subscription | None = None
        self._in_chore = False
        self._subscribe_at = 0.0
        #: What ends the loop. It keeps the intake from subscribing again.
        self.fatal: BaseException | None = None

    def take(self, does_chores: bool = True) -> list[Job] | Chore | float:
        """Returns the jobs for one transaction, a chore, or the seconds after which there may be either."""
        taken = self._scheduler.take()
        if isinstance(taken, list) or self._in_chore or not does_chores:
            return taken
        if self.subscription:
            return taken
        if not self._scheduler.can_subscribe:
            return min(taken, _RECHECK)
        if (wait := self._subscribe_at - time.monotonic()) > 0:
            return min(taken, wait)
        self._in_chore = True
        return self._subscribe

    def give_back(self, jobs: list[Job]) -> None:
        """Ends a turn that `take` began, and acknowledges the jobs that are done."""
        if (settled := self._scheduler.give_back(jobs)) and self.subscription:
            self.subscription.acknowledge(settled)
            self._outage.failures = 0

    def flush(self) -> None:
        if self.subscription:
            self.subscription.flush()

    async def _subscribe(self) -> None:
        try:
            await self._runner.prepare_subscription(self._queue.partitions.exist)
            self._handover.note_subscription()
            self._post(self._open)
        except Exception as error:
            self._post(partial(self._retry_after, error))
        finally:
            self._post(self._end_chore)

    def _end_chore(self) -> None:
        self._in_chore = False

    def _open(self, if_unattended: bool = False) -> None:
        if self.fatal or self._runner.runtime.is_stopping():
            return
        status = self._runner.reporter.status
        self.subscription = Subscription(
            self._queue,
            self._scheduler.spare,
            lambda item: self._post(partial(self._receive, item)),
            status,
            lambda count: self._handover.check(status, lambda: self._scheduler.holds, count),
            if_unattended,
        )

    def _receive(self, item: list[Job] | Exception) -> None:
        if isinstance(item, list):
            for job in item:
                if job.message.redelivered:
                    self._handover.note_redelivery()
                self._scheduler.add(job)
            return
        self.subscription = None
        self._scheduler.end_subscription()
        self._retry_after(item)
        if isinstance(item, ResignedError) and may_return(self._queue.partitions.exist):
            # Only leaving shows whether the queue has another consumer.
            self._open(if_unattended=True)

    def _retry_after(self, error: Exception) -> None:
        if isinstance(error, Warning):
            self.fatal = error  # The program treats warnings as errors, and waiting would not end this one.
        elif not self._runner.runtime.is_stopping():
            self._subscribe_at = time.monotonic() + self._outage.delay_after(error)
