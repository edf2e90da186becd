"""The library's short transactions, and the proof of each commit that leads to an acknowledgement."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from .._database import errors, sql
from .._database.adapters import AsyncDatabase
from .._database.proof import QUESTION, UnknownOutcomeError
from .._model import Limits
from .._telemetry.status import Status
from .heartbeats import Heartbeats
from .patrol import Watchdog
from .runtime import Runtime
from .watch import CrowdedError, Watch

#: The seconds for which a worker waits for a message that another transaction holds. A heartbeat has to fit
#: into this time, because it finds a frozen process only while that blocks this one.
LOCK_WAIT = 3


class Calls:
    def __init__(
        self, database: AsyncDatabase, limits: Limits, runtime: Runtime, status: Callable[[], Status]
    ) -> None:
        self.limits = limits
        self.watchdog = Watchdog(database, limits, runtime, status, self._send_heartbeats)
        self.heartbeats = Heartbeats(self.watchdog, partial(self.call, is_heartbeat=True), runtime)
        self._idle_timeout = runtime.idle_timeout

    @asynccontextmanager
    async def transaction(self, is_heartbeat: bool = False) -> AsyncIterator[Watch]:
        """If the block has fetched a ticket, this returns only when the server has confirmed the commit."""
        async with self.watchdog.transaction(is_heartbeat) as watch:
            yield watch
        if watch.proof.ticket:
            watch.proof.accept(await self._ask_about(watch.proof.ticket))

    async def call(
        self,
        statement: sql.Statement,
        *alternatives: sql.Statement,
        is_heartbeat: bool = False,
        is_impatient: bool = False,
        needs_proof: bool = False,
    ) -> Any:
        """Runs a statement in its own transaction.

        The alternatives are tried in turn if the database's encoding lacks a character. An impatient call
        waits only briefly for a lock. A call needs proof of its commit if an acknowledgement can follow it.
        """
        lock_timeout = LOCK_WAIT if is_impatient else 0
        try:
            async with self.transaction(is_heartbeat) as watch:
                setup = sql.setup(self.limits, watch.number, True, self._idle_timeout, lock_timeout)
                if not needs_proof:
                    return await watch.fetch(*statement, setup)
                value = await watch.fetch_with_ticket(*statement, setup)
                await watch.finish()
                return value
        except Exception as error:
            if not (alternatives and errors.is_unrepresentable(error)):
                raise
        return await self.call(*alternatives, is_impatient=is_impatient, needs_proof=needs_proof)

    async def _ask_about(self, ticket: str) -> object:
        """Sends no setup, which could fail in the transaction of a test. The question takes no lock."""
        try:
            async with self.watchdog.transaction() as watch:
                return await watch.fetch(QUESTION, [ticket])
        except CrowdedError:
            raise
        except Exception as error:
            raise UnknownOutcomeError(errors.explain(error)) from None

    async def _send_heartbeats(self) -> None:
        await self.heartbeats.run()
