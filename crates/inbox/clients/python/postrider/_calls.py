"""The library's short transactions, and the heartbeats that show other processes that this one is alive."""

import os
import random
import time
from typing import Any

from . import _sql
from ._database import AsyncDatabase
from ._fallbacks import Fallbacks
from ._model import Limits, describe
from ._retry import log

#: The seconds between heartbeats. postrider.inbox_heartbeat allows 20.
HEARTBEAT = 3


class Calls:
    def __init__(self, database: AsyncDatabase, limits: Limits) -> None:
        self.database = database
        self.limits = limits
        self.fallbacks = Fallbacks()
        #: When each running step began. The processor sends the heartbeats.
        self.running: dict[object, float] = {}
        self._seed = random.SystemRandom().getrandbits(31)

    @property
    def process(self) -> int:
        """The pid tells apart processes that were forked after the processor was created."""
        return self._seed ^ os.getpid()

    def setup(self, read_committed: bool) -> list[str]:
        return _sql.setup(self.limits, self.process, read_committed)

    async def call(self, statement: _sql.Statement, *alternatives: _sql.Statement) -> Any:
        """Runs a statement in its own transaction.

        The alternatives are tried in turn if the database's encoding lacks a character.
        """
        try:
            async with self.database.transaction() as transaction:
                return await transaction.fetch(*statement, self.setup(read_committed=True))
        except Exception as error:
            if not (alternatives and _sql.is_unrepresentable(error)):
                raise
        return await self.call(*alternatives)

    def is_slow(self) -> bool:
        return any(time.monotonic() - since > 1 for since in list(self.running.values()))

    async def heartbeat(self) -> None:
        """Shows that this process is alive, and ends the sessions of a frozen one that blocks it."""
        try:
            with self.fallbacks.optional("inbox_heartbeat"):
                if ended := await self.call(_sql.heartbeat(self.process)):
                    log.warning("terminated %d database sessions of a frozen consumer", ended)
        except Exception as error:
            log.warning("cannot check for frozen consumers: %s", describe(error))
