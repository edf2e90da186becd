"""Paces retries."""

import logging
import random
from dataclasses import dataclass

from ._model import describe

log = logging.getLogger("postrider")


def backoff(failures: int, longest: float) -> float:
    return min(longest, 0.1 * 2.0 ** min(failures - 1, 20)) * random.uniform(0.8, 1.2)


@dataclass
class Outage:
    """Logs and paces the retries of an operation that is never given up."""

    what: str
    failures: int = 0

    def delay_after(self, error: BaseException) -> float:
        self.failures += 1
        log.warning("%s, retrying: %s", self.what, describe(error))
        return backoff(self.failures, 5)
