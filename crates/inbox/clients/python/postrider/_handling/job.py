"""A message on its way through a consumer."""

import time
from typing import Any, NamedTuple

from .._model import Message, Outcome
from .policy import History, Step
from .result import Result

_FIRST_STEP = Step("wait")
_NO_RESULT = Result("interrupted")


class Taken(NamedTuple):
    """What `inbox_take` returns about a retry, besides its message."""

    number: int
    attempt: int
    source: str
    aggregate: str | None
    seq: int | None
    #: Why the stored message cannot be read, if that is so.
    defect: str | None = None


class Job:
    """A delivered or deferred message. Times are those of `time.monotonic`."""

    def __init__(self, message: Message, delivery: Any = None, taken: Taken | None = None) -> None:
        self.message = message
        self.delivery = delivery
        self.taken = taken

        # The runner keeps the last result, and the policy's decision about it.
        self.result = _NO_RESULT
        self.history = History(is_retry=True, losses=taken.attempt) if taken else History()
        headers = message.headers
        self.history.has_aggregate = None not in (headers.get("aggregate_type"), headers.get("aggregate_id"))
        self.step = _FIRST_STEP
        #: The earliest time of the step.
        self.due = 0.0
        #: The duration of the last attempt.
        self.seconds = 0.0
        #: The job of its batch whose handler has timed out, until a new worker has recorded that.
        self.timed_out: tuple[Job, Result] | None = None

        # The scheduler handles jobs with equal keys in order.
        self.key: object = None
        self.received = time.monotonic()
        self.running = False
        self.started = 0.0
        #: The job has had a result, or may have made a batch fail, so it does not join a batch.
        self.tried = False
        #: Its subscription has ended, so RabbitMQ delivers the message again.
        self.returned = False

        # Remembering what has been written saves round trips.
        #: The inbox has a note that an attempt has started.
        self.noted = False
        self.has_baseline = False
        #: The aggregate and the number that were checked, kept because a handler can change the headers.
        self.sequence: tuple[str | None, int | None] | None = None

    @property
    def done(self) -> bool:
        return self.step.action == "acknowledge"

    @property
    def alone(self) -> bool:
        """Whether the next step is an attempt beside which no other handler may run."""
        return self.history.alone and self.step.action == "wait"

    def verdict(self) -> Outcome:
        """What a processor returns for a job that is done."""
        match self.result.kind:
            case "process" | "duplicate" | "stale" as outcome:
                return outcome
            case "handled":
                return "duplicate"
        return "deferred"
