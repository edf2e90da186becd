"""Paces and logs retries."""

import logging
import random
from dataclasses import dataclass

from . import _sql
from ._model import Message, describe
from ._policy import doubling

log = logging.getLogger("postrider")


def log_message(
    level: int, message: Message, text: str, *arguments: object, error: BaseException | None = None
) -> None:
    """Logs a line that names the message and its aggregate, with the stack of `error`."""
    if log.isEnabledFor(level):
        aggregate = _sql.aggregate_text(message)
        suffix = "" if aggregate is None else f" (aggregate {aggregate})"
        log.log(level, f"%s: {text}%s", message.id, *arguments, suffix, exc_info=error, stacklevel=2)


def explain(error: BaseException) -> str:
    """Describes an error of a server."""
    # SQLAlchemy's own text would include the statement's parameters, such as a message's body.
    text = describe(getattr(error, "orig", None) or error)
    if _sql.sqlstate(error) in ("42883", "3F000"):
        return f"the inbox is missing or too old, run `postrider init --inbox`: {text}"
    return text


def jittered(seconds: float) -> float:
    return seconds * random.uniform(0.8, 1.2)


def backoff(failures: int, longest: float) -> float:
    return jittered(doubling(failures, longest))


class WarnOnce:
    """Logs each text only the first time."""

    def __init__(self) -> None:
        self._logged: set[str] = set()

    def __call__(self, text: str) -> None:
        if text not in self._logged:
            self._logged.add(text)
            log.warning("%s", text)


@dataclass
class Outage:
    """Logs and paces the retries of an operation that is never given up."""

    what: str
    failures: int = 0

    def delay_after(self, error: BaseException) -> float:
        self.failures += 1
        log.warning("%s, retrying: %s", self.what, explain(error))
        return backoff(self.failures, 5)
