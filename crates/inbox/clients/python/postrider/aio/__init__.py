"""The API of `postrider` for asyncio. Messages, settings and errors are those of `postrider`.

So is `Status`. There is no argument `stop`, because you cancel the task instead.
"""

from .._database.adapters import AsyncDatabase as Database
from .._database.adapters import AsyncTransaction as Transaction
from ._consumer import consume
from ._helpers import Lease, begin, cancel, cancel_timer, claim, emit, schedule
from ._processor import Handler, Processor

__all__ = [
    "Database",
    "Handler",
    "Lease",
    "Processor",
    "Transaction",
    "begin",
    "cancel",
    "cancel_timer",
    "claim",
    "consume",
    "emit",
    "schedule",
]
