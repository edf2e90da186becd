"""The library's short transactions."""

from typing import Any

from . import _sql
from ._database import AsyncDatabase
from ._fallbacks import Fallbacks
from ._heartbeats import Heartbeats
from ._model import Limits
from ._reporter import Reporter
from ._runtime import Runtime
from ._watchdog import Watchdog

#: The seconds for which a worker waits for a message that another transaction holds. A heartbeat has to fit
#: into this time, because it finds a frozen process only while that blocks this one.
LOCK_WAIT = 3


class Calls:
    def __init__(self, database: AsyncDatabase, limits: Limits, runtime: Runtime, reporter: Reporter) -> None:
        self.limits = limits
        self.fallbacks = Fallbacks()
        self.heartbeats = Heartbeats(self, runtime)
        self.watchdog = Watchdog(database, limits, runtime, reporter, self.heartbeats.run)
        self._idle_timeout = runtime.idle_timeout

    async def call(
        self,
        statement: _sql.Statement,
        *alternatives: _sql.Statement,
        is_heartbeat: bool = False,
        is_impatient: bool = False,
    ) -> Any:
        """Runs a statement in its own transaction.

        The alternatives are tried in turn if the database's encoding lacks a character. An impatient call
        waits only briefly for a lock.
        """
        lock_timeout = LOCK_WAIT if is_impatient else 0
        try:
            async with self.watchdog.transaction(is_heartbeat) as watch:
                setup = _sql.setup(self.limits, watch.number, True, self._idle_timeout, lock_timeout)
                return await watch.fetch(*statement, setup)
        except Exception as error:
            if not (alternatives and _sql.is_unrepresentable(error)):
                raise
        return await self.call(*alternatives, is_impatient=is_impatient)
