"""The few operations in which the blocking and the asyncio API differ."""

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol

from .watch import Watch

Work = Callable[[], Coroutine[Any, Any, None]]


class Background(Protocol):
    """A thread or a task."""

    def done(self) -> bool: ...


class Runtime:
    """This base class suits a single attempt that never waits, as in the test helpers."""

    #: The seconds after which the server ends a short transaction whose client has vanished. It is 0 here,
    #: because the setting would last until the end of the test's own transaction.
    idle_timeout = 0

    def is_stopping(self) -> bool:
        return False

    def has_ended(self) -> bool:
        """Whether the processor is stopping for good. The cancellation of one call stops it only briefly."""
        return self.is_stopping()

    async def supervise(self, work: Work) -> BaseException | None:
        """Runs one turn of a retry worker, and returns the error that has interrupted it."""
        await work()
        return None

    async def sleep(self, seconds: float) -> None:
        """May return early at a shutdown."""

    async def clean_up(self, work: Awaitable[object]) -> None:
        """Runs the last statements of a shutdown, under a time limit where that is possible."""
        await work

    async def pause(self, seconds: float) -> None:
        """Like `sleep`, but it ignores a shutdown."""

    def spawn(self, name: str, work: Work) -> Background | None:
        """Runs `work` in the background. This class does not, because it would share a test's connection."""
        return None

    def caller(self) -> object:
        """The current thread or task."""
        return None

    def interrupt(self, watch: Watch) -> bool:
        """Ends a wait without the help of its adapter. Returns false if that is impossible."""
        return False

    def release(self) -> None:
        """Closes the connections that belong to the current thread."""
