"""Frees the messages of failed attempts.

An error, its traceback and the frames in that form reference cycles, also inside drivers and handlers, and
those frames refer to the message. Python's collector counts objects and not bytes, so it would come too late.
"""

import gc

from .job import Job

#: A collection takes less time than storing this much.
_BYTES_MAX = 16 << 20


class Garbage:
    """Concurrent calls can miscount, which only moves a collection."""

    def __init__(self) -> None:
        self._bytes = 0

    def add(self, jobs: list[Job]) -> None:
        self._bytes += sum(len(job.message.body) for job in jobs)

    def collect_if_large(self) -> None:
        if self._bytes >= _BYTES_MAX and gc.isenabled():
            self._bytes = 0
            gc.collect()
