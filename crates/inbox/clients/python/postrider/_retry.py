"""Decides after each error whether to retry a message, and when."""

import logging
import random
import time
from dataclasses import dataclass
from datetime import datetime

import psycopg

from ._model import EarlyError, Limits, Message, PoisonError, RejectedError, describe

log = logging.getLogger("postrider")


def backoff(failures: int, longest: float) -> float:
    return min(longest, 0.1 * 2.0 ** min(failures - 1, 20)) * random.uniform(0.8, 1.2)


@dataclass
class Outage:
    """Logs and paces the retries of an operation that is never given up."""

    what: str
    failures: int = 0

    def delay_after(self, error: Exception) -> float:
        self.failures += 1
        log.warning("%s, retrying: %s", self.what, describe(error))
        return backoff(self.failures, 5)


@dataclass
class HandlerError(Exception):
    """The handler failed, and the inbox has counted the attempt."""

    cause: Exception
    attempts: int
    first_failed_at: datetime


class Retries:
    """The retry state of one message."""

    def __init__(self, message: Message, limits: Limits) -> None:
        self._message = message
        self._limits = limits
        self._outage = Outage("cannot use the database")
        self._early_deadline: float | None = None

    def delay_after(self, error: HandlerError | EarlyError | psycopg.Error) -> float:
        """Returns the seconds until the next attempt, or raises `RejectedError`."""
        if isinstance(error, HandlerError):
            text = describe(error.cause)
            if isinstance(error.cause, PoisonError):
                raise PoisonError(text, error.attempts, error.first_failed_at) from error.cause
            if error.attempts >= self._limits.attempts:
                raise RejectedError(text, error.attempts, error.first_failed_at) from error.cause
            log.warning("%s: failure %d: %s", self._message.id, error.attempts, text, exc_info=error.cause)
            return backoff(error.attempts, 30)
        if isinstance(error, EarlyError):
            self._early_deadline = self._early_deadline or time.monotonic() + self._limits.early_wait
            if time.monotonic() >= self._early_deadline:
                raise error
            return 0.1
        # These errors concern the message's own id or sequence number, so waiting does not help.
        if isinstance(error, psycopg.DataError) or error.diag.sqlstate in ("PR004", "PR005"):
            raise PoisonError(describe(error), 1) from error
        return self._outage.delay_after(error)
