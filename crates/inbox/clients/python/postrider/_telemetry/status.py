"""Whether a consumer loop is consuming, and if not, why."""

import threading
import time
from typing import Literal, get_args

from .log import log

#: In the order in which they are reported if several apply.
Reason = Literal["stopped", "database", "broker", "starting", "full", "stuck"]

#: The source of the problems that last until the loop has subscribed.
SUBSCRIPTION = "subscription"

_STARTING: tuple[Reason, str] = ("starting", "the consumer has not subscribed yet")


class Status:
    """Pass one to `consume`, and read it from any thread. Reading performs no I/O.

    `str(status)` is "ready" or "REASON: DETAIL", with both parts from the same moment.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._reset()

    @property
    def ready(self) -> bool:
        """Whether the loop is subscribed and able to handle messages."""
        return self.reason is None

    @property
    def reason(self) -> Reason | None:
        """Why the loop is not ready, or None."""
        return self._current[0]

    @property
    def detail(self) -> str:
        """The server's message or another explanation. It is empty while the loop is ready."""
        return self._current[1]

    def __str__(self) -> str:
        reason, detail = self._current
        return f"{reason}: {detail}" if reason else "ready"

    def _reset(self) -> None:
        # Each part of the loop clears only its own problem, so that one that works cannot hide another.
        self._problems: dict[object, tuple[Reason, str]] = {SUBSCRIPTION: _STARTING}
        self._current: tuple[Reason | None, str] = _STARTING
        #: Since when the database has been unusable without a break.
        self._unable_since: float | None = None
        #: Whether a server has been unusable since the loop was last ready.
        self._had_outage = False

    def _unable_for(self) -> float:
        since = self._unable_since
        return 0 if since is None else time.monotonic() - since

    def _set(self, source: object, reason: Reason, detail: str, lasted: float = 0) -> None:
        """`lasted` is the seconds for which the problem has already existed."""
        with self._lock:
            if reason == "database":
                self._unable_since = time.monotonic() - max(lasted, self._unable_for())
            self._problems[source] = (reason, " ".join(detail.split()))
            self._choose()

    def _clear(self, source: object) -> None:
        if source in self._problems:
            with self._lock:
                self._problems.pop(source, None)
                self._choose()

    def _choose(self) -> None:
        problems = sorted(self._problems.values(), key=lambda problem: get_args(Reason).index(problem[0]))
        self._current = problems[0] if problems else (None, "")
        if self._current[0] != "database":
            self._unable_since = None
        if self._current[0] in ("database", "broker"):
            self._had_outage = True
        elif self._had_outage and self.ready:
            self._had_outage = False
            log.warning("reconnected, and ready to handle messages")
