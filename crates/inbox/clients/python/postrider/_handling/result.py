"""What an attempt or a step tells the policy."""

from typing import Literal, NamedTuple

from .._model import asks_to_exit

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
    "timed_out",  # The handler has exceeded its time limit.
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
    # An attempt or a step could not use the database.
    "outage",
    "crowded",  # There was no free connection, although the database is answering other transactions.
]


class Result(NamedTuple):
    kind: Kind
    #: The description that is logged, and stored with the message.
    text: str = ""
    error: BaseException | None = None

    @property
    def exit(self) -> BaseException | None:
        """The handler's error, if it asks the program to exit."""
        return self.error if self.error is not None and asks_to_exit(self.error) else None
