"""Replaces a worker whose handler has exceeded its time limit, because a thread cannot be stopped."""

from collections.abc import Callable

from .job import Job


class Relief:
    """Belongs to one worker. Once it has started, that worker must end without touching its jobs."""

    def __init__(self, start_worker: Callable[[list[Job]], object]) -> None:
        """`start_worker` starts a thread or a task that advances the jobs, and then goes on working."""
        self._start_worker = start_worker
        self.has_started = False

    def start(self, jobs: list[Job]) -> None:
        self.has_started = True
        self._start_worker(jobs)
