"""What an attempt or a step tells the policy."""

from datetime import datetime
from typing import Literal, NamedTuple

from .._model import EarlyError, MismatchError, PoisonError, RejectedError, asks_to_exit

Kind = Literal[
    # An attempt has committed, with this verdict.
    "process",
    "duplicate",
    "stale",
    # An attempt has ended before the handler.
    "early",  # A lower sequence number is missing.
    "mismatch",  # The id was handled with another body.
    "invalid",  # The id, the sequence number or the stored form is unusable.
    "behind",  # The aggregate has deferred messages.
    "suspect",  # A process died while this handler and others were running.
    "crashed",  # Crashes have used up the attempts.
    "worn",  # It was delivered so often that the broker may soon drop it.
    "contended",  # Another transaction holds the message or its aggregate.
    # An attempt was rolled back.
    "failed",
    "poison",  # The handler raised `PoisonError` or ended the transaction.
    "conflict",  # A serialization failure or a deadlock occurred.
    "lost",  # The handler lost its connection.
    "interrupted",  # A shutdown has ended a retry.
    # The step "store" has ended. It can also find that the message is a duplicate or stale.
    "handled",  # The message is completed, so there is nothing to store.
    "retrying",  # This and the next two are the states of a deferred message.
    "blocked",
    "stopped",
    "hold",  # The aggregate is catching up, so the delivery was not stored.
    "full",  # The deferred messages are at their limit.
    "locked",  # Another transaction has locked the aggregate.
    "unattended",  # Nothing was stored, because nothing would retry it.
    # An attempt or a step could not use the database.
    "outage",
    "crowded",  # There was no free connection, although the database is answering other transactions.
]

_REJECTIONS = {"early": EarlyError, "mismatch": MismatchError, "invalid": PoisonError, "poison": PoisonError}


class Result(NamedTuple):
    kind: Kind
    #: The description that is logged, and stored with the message.
    text: str = ""
    error: BaseException | None = None
    #: The failures that a rejection reports.
    attempts: int = 0
    first_failed_at: datetime | None = None

    @property
    def exit(self) -> BaseException | None:
        """The handler's error, if it asks the program to exit."""
        return self.error if self.error is not None and asks_to_exit(self.error) else None

    def as_rejection(self) -> RejectedError:
        """The error for a message that is rejected because of this result."""
        rejection = _REJECTIONS.get(self.kind, RejectedError)(self.text, self.attempts, self.first_failed_at)
        rejection.__cause__ = self.error
        return rejection
