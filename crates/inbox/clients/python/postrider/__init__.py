"""Write outbox events and consume messages idempotently. `postrider.aio` has the same API for asyncio."""

import warnings as _warnings
from importlib.util import find_spec as _find_spec

from ._consumer import consume
from ._database.adapters import Database, Transaction
from ._helpers import Lease, begin, cancel, cancel_timer, claim, emit, schedule
from ._model import EarlyError, Inbox, Limits, Message, MismatchError, OnOutcome, PoisonError, RejectedError
from ._processor import Handler, Processor
from ._telemetry.status import Status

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
    "Status",
    "Transaction",
    "begin",
    "cancel",
    "cancel_timer",
    "claim",
    "consume",
    "emit",
    "schedule",
]

if _find_spec("psycopg2") and _find_spec("django"):
    _warnings.warn(
        "postrider has installed psycopg 3, which Django uses instead of psycopg2 for the whole"
        " project. Check your raw SQL against psycopg 3, then uninstall psycopg2 to remove this warning.",
        RuntimeWarning,
        stacklevel=2,
    )
