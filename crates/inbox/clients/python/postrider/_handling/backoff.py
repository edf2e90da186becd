"""Paces the tries of an operation during an outage."""

import random
from dataclasses import dataclass

from .._database.errors import explain
from .._telemetry.log import log
from .policy import doubling


def jittered(seconds: float) -> float:
    return seconds and seconds * random.uniform(0.8, 1.2)


def backoff(failures: int, longest: float) -> float:
    return jittered(doubling(failures, longest))


@dataclass
class Outage:
    """Logs and paces the retries of an operation that is never given up."""

    what: str
    failures: int = 0

    def delay_after(self, error: BaseException) -> float:
        self.failures += 1
        log.warning("%s, retrying: %s", self.what, explain(error))
        return backoff(self.failures, 5)
