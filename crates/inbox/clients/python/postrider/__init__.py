"""Write outbox events and consume messages idempotently. `postrider.aio` has the same API for asyncio."""

from ._consumer import consume
from ._database import Database, Transaction
from ._helpers import Lease, begin, cancel, claim, emit
from ._model import EarlyError, Inbox, Limits, Message, MismatchError, OnOutcome, PoisonError, RejectedError
from ._processor import Handler, Processor

__all__ = [
    "Database",
    "EarlyError",
    "Handler",
    "Inbox",
    "Lease",
    "Limits",
    "Message",
    "MismatchError",
    "OnOutcome",
    "PoisonError",
    "Processor",
    "RejectedError",
    "Transaction",
    "begin",
    "cancel",
    "claim",
    "consume",
    "emit",
]
