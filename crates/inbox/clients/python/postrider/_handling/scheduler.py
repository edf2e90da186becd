"""Chooses the messages to handle next, keeping each aggregate in order. It performs no I/O."""

import math
import time

from .backoff import backoff
from .job import Job

#: The seconds after which a running attempt is assumed to have got past the problem of the previous one.
_SLOW_ATTEMPT = 1
#: The default depends on no option, because a quorum queue can reorder messages when the prefetch changes.
_PREFETCH = 64


class Scheduler:
    """The jobs of a loop, in delivery order."""

    def __init__(self, workers: int, batch_size: int, batch_wait: float, prefetch: int | None) -> None:
        if workers < 1 or batch_size < 1 or not 0 <= batch_wait <= 3600:
            raise ValueError("workers and batch_size must be at least 1, and batch_wait 0 to 3600 seconds")
        prefetch = _PREFETCH if prefetch is None else prefetch
        self.workers = workers
        self.prefetch = prefetch
        #: The part of the prefetch that is left when every worker has a full batch.
        self.spare = prefetch - workers * batch_size
        self.jobs: list[Job] = []
        self._batch_size = min(batch_size, prefetch)
        self._batch_wait = batch_wait
        self._running = 0
        self._exclusive = False
        #: The jobs that wait for room among the deferred messages. No other job starts meanwhile.
        self._full: list[Job] = []
        # During an outage of the database, all workers together make one try after each pause.
        self._outages = 0
        self._paused_until = 0.0

    def add(self, job: Job) -> None:
        kind, key = job.message.headers.get("aggregate_type"), job.message.headers.get("aggregate_id")
        if kind is not None and key is not None:
            job.key = (str(kind), str(key))
        elif self.workers > 1:
            job.key = object()
        self.jobs.append(job)

    def end_subscription(self) -> None:
        """Keeps only the unfinished jobs, each of which holds up its own redelivery and what follows that.

        If another process gets the redelivery, the inbox keeps the aggregate in order. Waiting for a hung
        call here would fill the prefetch of the next subscription.
        """
        subscription = object()
        for job in self.jobs:
            if not job.returned:
                job.returned, job.key = True, (subscription, job.key)
        self._drop_returned_jobs()

    @property
    def holds(self) -> bool:
        """Whether the current subscription has unacknowledged jobs."""
        return any(not job.returned for job in list(self.jobs))

    @property
    def can_subscribe(self) -> bool:
        """Whether a free worker could handle new messages. A slow call is no obstacle, but a problem is."""
        long_ago = time.monotonic() - _SLOW_ATTEMPT
        return not self._exclusive and all(
            job.running and job.step.action == "wait" and job.started <= long_ago
            for job in self.jobs
            if job.step.problem
        )

    def take(self) -> list[Job] | float:
        """Returns the jobs for one transaction, or the seconds after which there may be some."""
        if self._exclusive:
            return math.inf
        now, wake = time.monotonic(), math.inf
        if self._outages and now < self._paused_until:
            return self._paused_until - now
        batch: list[Job] = []
        blocked: set[object] = set()
        returned: set[str] = set()
        for job in self._full or self.jobs:
            if job.returned:
                returned.add(job.message.id)
            elif job.message.id in returned:
                blocked.add(job.key)
            if job.key in blocked:
                continue
            if job.running or job.due > now:
                blocked.add(job.key)
                wake = wake if job.running else min(wake, job.due)
            elif job.tried or job.message.redelivered:
                if job.alone and self._running:
                    return math.inf
                return self._start(batch or [job])
            else:
                batch.append(job)
                if len(batch) == self._batch_size:
                    return self._start(batch)
        if batch:
            full_at = batch[0].received + self._batch_wait
            if full_at <= now or len(self.jobs) >= self.prefetch:
                return self._start(batch)
            wake = min(wake, full_at)
        return wake - now

    def give_back(self, jobs: list[Job]) -> list[Job]:
        """Ends a turn that `take` began. Removes and returns the jobs to acknowledge."""
        self._running -= 1
        self._exclusive = False
        for job in jobs:
            job.running = False
            job.received = -math.inf  # What is left of a batch does not wait for another to fill.
        if jobs[0].step.problem == "database":
            if not self._outages:
                self._pause()
        else:
            self._outages = 0
        self._full = [job for job in dict.fromkeys([*self._full, jobs[0]]) if job.step.problem == "full"]
        settled = [job for job in jobs if job.done]
        for job in settled:
            self.jobs.remove(job)
        if jobs[0].returned:
            self._drop_returned_jobs()
            return []
        return settled

    def _drop_returned_jobs(self) -> None:
        """Forgets the jobs of an ended subscription, which RabbitMQ delivers again.

        A job stays while it is running or has something to record. It also stays during a problem, so that
        the loop subscribes again only when it can work, and an outage uses up one delivery.
        """
        dropped: set[object] = set()
        kept = []
        for job in self.jobs:
            is_unfinished = job.step.problem or job.step.action != "wait" or job.noted
            if job.running or not job.returned or (is_unfinished and job.key not in dropped):
                kept.append(job)
            else:
                dropped.add(job.key)
        self.jobs = kept
        self._full = [job for job in self._full if job in kept]

    def _pause(self) -> None:
        self._outages += 1
        self._paused_until = time.monotonic() + backoff(self._outages, 5)

    def _start(self, jobs: list[Job]) -> list[Job]:
        if self._outages:
            self._pause()
        self._running += 1
        self._exclusive = jobs[0].alone
        for job in jobs:
            job.running, job.started = True, time.monotonic()
        return jobs
