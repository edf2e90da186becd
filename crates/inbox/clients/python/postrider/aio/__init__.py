"""The API of `postrider` for asyncio. Messages, settings and errors are those of `postrider`."""

from ._consumer import consume
from ._helpers import Lease, begin, claim, emit
from ._processor import Handler, Processor

__all__ = ["Handler", "Lease", "Processor", "begin", "claim", "consume", "emit"]
