"""Lets one handler run alone in a process that has both deliveries and retries."""

import threading

from .._deadlines.runtime import Runtime


class Gate:
    """A readers-writer lock for threads or tasks. Waiting is rare, so it polls."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._lock = threading.Lock()
        self._inside: set[object] = set()
        #: Those that run alone or wait for that.
        self._alone: set[object] = set()

    async def enter(self, holder: object, alone: bool) -> bool:
        """Waits for a turn, and returns false at a shutdown. Always call `leave` afterwards.

        A holder can enter again in order to run alone from then on.
        """
        with self._lock:
            if holder in self._inside and (holder in self._alone or not alone):
                return True
            self._inside.discard(holder)
            if alone:
                self._alone.add(holder)
        while True:
            with self._lock:
                if not (self._inside if alone else self._alone):
                    self._inside.add(holder)
                    return True
            if self._runtime.is_stopping():
                return False
            await self._runtime.sleep(0.01)

    def leave(self, holder: object) -> None:
        with self._lock:
            self._inside.discard(holder)
            self._alone.discard(holder)
