"""A processor that a test steers: it takes a handler with each call, and runs retries only on request."""

import os
from collections.abc import Callable, Coroutine
from typing import Any

import psycopg

import postrider
from postrider import Limits, Message, aio
from postrider._handling.job import Job
from postrider._handling.relief import Relief
from postrider._processor import _complete

AnyHandler = Callable[[Message, Any], object]


class Manual:
    """With `api=aio`, the methods return awaitables."""

    def __init__(
        self,
        inbox: postrider.Inbox | str,
        database_url: str | None = None,
        limits: Limits | None = None,
        api: Any = postrider,
        **options: Any,
    ) -> None:
        self._api = api
        self._handler: AnyHandler = print
        self.real = api.Processor(inbox, lambda *it: self._handler(*it), database_url, limits, **options)
        self.real.start = lambda: None
        self.check, self.close = self.real.check, self.real.close

    @property
    def runner(self) -> Any:
        return self.real._runner

    def process(self, message: Message, handler: AnyHandler) -> Any:
        self._handler = handler
        return self.real.process(message)

    def advance(self, jobs: list[Job], handler: AnyHandler) -> Any:
        """Handles a batch."""
        self._handler = handler
        return self._run(self.runner.advance(jobs))

    def run_due(self, handler: AnyHandler) -> Any:
        """Runs the retries that are due, and returns their number."""

        async def run() -> int:
            count, retries = 0, self.real._retries
            while not self.runner.runtime.is_stopping() and (found := await retries._take(False)) != "idle":
                if isinstance(found, Job):
                    await retries._retry(found, Relief(print), object())
                    count += 1
            return count

        self._handler = handler
        return self._run(run())

    def _run(self, work: Coroutine[Any, Any, Any]) -> Any:
        return work if self._api is aio else _complete(work)


def failure_of(message: Message) -> str:
    """The reason and the error with which a message has been stored."""
    query = "select max(reason || ': ' || last_error) from postrider.inbox_deferred where message_id = %s"
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        return str(connection.execute(query, [message.id]).fetchall()[0][0])
