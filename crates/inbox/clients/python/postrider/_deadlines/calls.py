"""The library's short transactions, and the proof of each commit that leads to an acknowledgement."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from .._database import errors, sql
from .._database.adapters import AsyncDatabase
from .._database.proof import UnknownOutcomeError, with_ticket
from .._model import Limits
from .._telemetry.status import Status
from .patrol import Patrol
from .runtime import Runtime
from .watch import CrowdedError, Watch

#: The seconds for which a worker waits for a message that another transaction holds.
LOCK_WAIT = 3


class Calls:
    def __init__(
        self, database: AsyncDatabase, limits: Limits, runtime: Runtime, status: Callable[[], Status]
    ) -> None:
        self.limits = limits
        self.patrol = Patrol(database, limits, runtime, status)
        self._idle_timeout = runtime.idle_timeout

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Watch]:
        """If the block has fetched a ticket, this returns only when the server has confirmed the commit."""
        async with self.patrol.transaction() as watch:
            yield watch
        if watch.proof.ticket:
            try:
                answer = await self.patrol.ask_about(watch.proof.ticket)
            except CrowdedError:
                raise
            except Exception as error:
                raise UnknownOutcomeError(errors.explain(error)) from None
            watch.proof.accept(answer)

    async def call(
        self,
        statement: sql.Statement,
        *alternatives: sql.Statement,
        is_impatient: bool = False,
        needs_proof: bool = False,
    ) -> Any:
        """Runs a statement in its own transaction.

        The alternatives are tried in turn if the database's encoding lacks a character. An impatient call
        waits only briefly for a lock. A call needs proof of its commit if an acknowledgement can follow it.
        """
        lock_timeout = LOCK_WAIT if is_impatient else 0
        try:
            async with self.transaction() as watch:
                setup = sql.call_setup(self.limits, self._idle_timeout, lock_timeout, needs_proof)
                if not needs_proof:
                    return await watch.fetch(*statement, setup)
                query, parameters = statement
                value = await watch.fetch_with_ticket(with_ticket(query), parameters, setup)
                await watch.finish()
                return value
        except Exception as error:
            if not (alternatives and errors.is_unrepresentable(error)):
                raise
        return await self.call(*alternatives, is_impatient=is_impatient, needs_proof=needs_proof)
