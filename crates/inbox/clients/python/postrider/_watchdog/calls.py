"""The library's short transactions."""

from collections.abc import Callable
from functools import partial
from typing import Any

from .._database import errors, sql
from .._database.adapters import AsyncDatabase
from .._database.fallbacks import Fallbacks
from .._model import Limits
from .._telemetry.status import Status
from .heartbeats import Heartbeats
from .patrol import Watchdog
from .runtime import Runtime

#: The seconds for which a worker waits for a message that another transaction holds. A heartbeat has to fit
#: into this time, because it finds a frozen process only while that blocks this one.
LOCK_WAIT = 3


class Calls:
    def __init__(
        self, database: AsyncDatabase, limits: Limits, runtime: Runtime, status: Callable[[], Status]
    ) -> None:
        self.limits = limits
        self.fallbacks = Fallbacks()
        self.watchdog = Watchdog(database, limits, runtime, status, self._send_heartbeats)
        self.heartbeats = Heartbeats(
            self.watchdog, partial(self.call, is_heartbeat=True), self.fallbacks, runtime
        )
        self._idle_timeout = runtime.idle_timeout

    async def call(
        self,
        statement: sql.Statement,
        *alternatives: sql.Statement,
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
                setup = sql.setup(self.limits, watch.number, True, self._idle_timeout, lock_timeout)
                return await watch.fetch(*statement, setup)
        except Exception as error:
            if not (alternatives and errors.is_unrepresentable(error)):
                raise
        return await self.call(*alternatives, is_impatient=is_impatient)

    async def _send_heartbeats(self) -> None:
        await self.heartbeats.run()
