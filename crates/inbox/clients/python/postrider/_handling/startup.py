"""What a consumer does about deferred messages that were stored under other settings."""

from .._database import errors
from .._deadlines.calls import Calls
from .._telemetry.log import log


class Startup:
    def __init__(self, calls: Calls, consumer: str, queue: str) -> None:
        self._calls = calls
        self._consumer = consumer
        self._queue = queue
        self._has_looked = False

    async def adopt_partitions(self) -> None:
        """Takes over the deferred messages that were stored under the names of single partitions."""
        query = "select postrider.inbox_adopt_partitions(%s, %s)"
        if moved := await self._calls.call((query, [self._consumer, self._queue])):
            log.info("moved %d deferred messages from single partitions to %s", moved, self._queue)

    async def warn_of_stranded(self) -> None:
        """Logs once if there are deferred messages that this consumer will not retry. It never raises."""
        if self._has_looked:
            return
        self._has_looked = True
        query = "select postrider.inbox_stranded(%s, %s)"
        try:
            if warning := await self._calls.call((query, [self._consumer, self._queue])):
                log.warning("%s", warning)
        except Exception as error:
            if errors.is_connection_error(error):
                self._has_looked = False
            else:
                log.warning("cannot look for stranded deferred messages: %s", errors.explain(error))
