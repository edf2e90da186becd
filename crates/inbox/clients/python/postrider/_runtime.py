"""The few operations in which the blocking and the asyncio API differ."""

from collections.abc import Awaitable


class Runtime:
    """This base class suits a single attempt that never waits, as in the test helpers."""

    def is_stopping(self) -> bool:
        return False

    async def sleep(self, seconds: float) -> None:
        """May return early at a shutdown."""

    async def clean_up(self, work: Awaitable[object]) -> None:
        """Runs the last statements of a shutdown, under a time limit where that is possible."""
        await work

    def start_heartbeats(self) -> None:
        """Is called when an attempt begins."""

    def release(self) -> None:
        """Closes the connections that belong to the current thread."""
