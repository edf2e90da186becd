"""Messages, settings and errors."""

import copy
import re
from asyncio import CancelledError
from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, Literal

Outcome = Literal["process", "duplicate", "stale", "deferred"]
LeaseVerdict = Literal["process", "duplicate", "in_progress", "reconcile"]

#: The seconds in 24 days. PostgreSQL counts a timeout's milliseconds in 31 bits.
LONGEST_TIMEOUT = 24 * 24 * 3600

#: The characters that PostgreSQL cannot store in any encoding.
NOT_TEXT = re.compile("[\0\ud800-\udfff]")


@dataclass(frozen=True)
class Message:
    """A delivered message. The inbox identifies it by `id` and compares copies by `body`.

    `expiration` is in milliseconds, and `timestamp` in seconds since the epoch.
    """

    id: str
    body: bytes
    type: str = ""
    headers: Mapping[str, Any] = field(default_factory=dict)
    #: Whether RabbitMQ has delivered it before. Only then does a crash count as an attempt.
    redelivered: bool = False
    exchange: str = ""
    routing_key: str = ""
    correlation_id: str | None = None
    reply_to: str | None = None
    content_type: str | None = None
    content_encoding: str | None = None
    delivery_mode: int | None = None
    priority: int | None = None
    expiration: str | None = None
    timestamp: int | None = None
    user_id: str | None = None
    app_id: str | None = None


def detached(message: Message) -> Message:
    """A copy that a handler can change without an effect on the original."""
    return changed(message, headers=_detached(message.headers), body=_detached(message.body))


def _detached(value: Any) -> Any:
    if isinstance(value, (str, int, bytes)):
        return value
    if isinstance(value, (dict, Mapping)):  # The first test is much faster than the second.
        return {name: _detached(item) for name, item in value.items()}
    if isinstance(value, list):
        return [_detached(item) for item in value]
    return bytearray(value) if isinstance(value, bytearray) else value


def changed(message: Message, **fields: object) -> Message:
    """Unlike `dataclasses.replace`, this works for a subclass that has its own constructor."""
    result = object.__new__(Message) if type(message) is Message else copy.copy(message)
    vars(result).update(vars(message), **fields)
    return result


def is_text(value: object) -> bool:
    return isinstance(value, str) and not NOT_TEXT.search(value)


#: Receives the message, the outcome and the seconds of each attempt. The outcome is an `Outcome`, "retry"
#: or "stopped".
OnOutcome = Callable[[Message, str, float], object]


@dataclass(frozen=True)
class Inbox:
    """A consumer name with options. Functions that take an `Inbox` also accept the bare name."""

    consumer: str
    #: Separates senders whose message ids could collide.
    source: str = ""
    #: Handle the messages of an aggregate only in the order of their `aggregate_seq` header.
    check_sequence: bool = False
    #: Expect each aggregate to start at 1 instead of at the first number seen.
    start_at_one: bool = False

    def __post_init__(self) -> None:
        # The database would raise the same error as for a bad message id, and every message would stop.
        if not 1 <= len(self.consumer.encode()) <= 255 or len(self.source.encode()) > 255:
            raise ValueError("the consumer name must have 1 to 255 bytes, and the source at most 255")


def as_inbox(inbox: Inbox | str) -> Inbox:
    return Inbox(inbox) if isinstance(inbox, str) else inbox


def require_handler(handler: object) -> None:
    if not callable(handler):
        raise TypeError(f"the second argument must be the handler, got {type(handler).__qualname__}")


@dataclass(frozen=True)
class Limits:
    """The limits of a consumer's attempts. Times are in seconds."""

    #: How often one worker tries a message that has no aggregate, before later messages may overtake it.
    attempts: int = 8
    _: KW_ONLY
    #: The time limit of each call of the handler. A call that exceeds it has failed, and cannot commit.
    handler_timeout: float = 60
    #: The time limit of each SQL statement. With 0, it is the same as `handler_timeout`.
    statement_timeout: float = 30

    def __post_init__(self) -> None:
        if self.attempts < 1 or not 0 <= self.statement_timeout <= LONGEST_TIMEOUT:
            raise ValueError(f"attempts must be at least 1, and times between 0 and 24 days: {self}")
        if not 0 < self.handler_timeout <= LONGEST_TIMEOUT:
            raise ValueError("handler_timeout must be positive, and at most 24 days")


class RejectedError(Exception):
    """The message cannot be handled now, so it must not be acknowledged unless it is stored."""

    reason: str


class MismatchError(RejectedError):
    """A message with the same id and a different body was handled before."""

    reason = "mismatch"


class EarlyError(RejectedError):
    """An earlier message of the same aggregate has not been handled yet."""

    reason = "early"


class PoisonError(RejectedError):
    """The message can never be handled. A handler raises this to skip the remaining attempts."""

    reason = "poison"


#: Part of the errors about URLs.
ESCAPE_HINT = "percent-encode special characters in the user and the password"

#: Errors that do not derive from `Exception`. The last two come from PyO3, and from gevent or eventlet.
_ERRORS = ("CancelledError", "GeneratorExit", "PanicException", "Timeout")


def asks_to_exit(error: BaseException) -> bool:
    """Whether an exception is a request to stop the program, which usually comes from a signal handler.

    By convention, a class derives directly from `BaseException` for that purpose. Some runtimes and packages
    also do so for errors, and those are failures of the message.
    """
    if isinstance(error, Exception) or type(error) is BaseException:
        return False
    if isinstance(error, BaseExceptionGroup):
        return any(map(asks_to_exit, error.exceptions))
    return not any(kind.__name__ in _ERRORS for kind in type(error).__mro__)


def is_standard_exit(error: BaseException) -> bool:
    """Whether an exception is one of Python's own requests to exit, which cost a message no attempt."""
    if isinstance(error, SystemExit | KeyboardInterrupt):
        return True
    return asks_to_exit(error) and any(map(is_standard_exit, getattr(error, "exceptions", ())))


def is_interruption(error: BaseException, is_stopping: bool) -> bool:
    """Whether an exception during a cleanup is a request to stop, and not a fault of that cleanup."""
    return asks_to_exit(error) or (is_stopping and isinstance(error, CancelledError))


def describe(error: BaseException) -> str:
    """The error's text without NULs and lone surrogates, which PostgreSQL cannot store."""
    try:
        text = str(error) or repr(error)
    except Exception:  # The failure must be counted even if the error's `__str__` is broken.
        text = type(error).__qualname__
    return text.replace("\0", " ").encode(errors="replace").decode()
