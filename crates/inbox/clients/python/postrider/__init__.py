"""Write outbox events and consume messages idempotently. `postrider.aio` has the same API for asyncio."""

from ._consumer import consume
from ._helpers import Lease, begin, claim, emit
from ._model import EarlyError, Inbox, Limits, Message, MismatchError, PoisonError, RejectedError
from ._processor import Handler, Processor

__all__ = [
    "EarlyError",
    "Handler",
    "Inbox",
    "Lease",
    "Limits",
    "Message",
    "MismatchError",
    "PoisonError",
    "Processor",
    "RejectedError",
    "begin",
    "claim",
    "consume",
    "emit",
]
