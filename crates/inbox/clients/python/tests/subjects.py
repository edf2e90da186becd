"""A processor on each kind of connection, behind one blocking interface."""

import asyncio
import threading
import unittest
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any
from uuid import uuid4

from django.db import connections
from manual import Manual
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import create_async_engine
from test_adapters import URL

import postrider.aio.sqlalchemy
import postrider.django
import postrider.sqlalchemy
from postrider import Limits, Message, aio

KINDS = ("psycopg", "asyncio", "django", "django pool", "sqlalchemy", "asyncpg", "sqlalchemy asyncio")
# The manual asks for this option, because the library cannot end a blocking ORM's wait for a connection.
CONNECT_TIMEOUT = {"connect_timeout": "10"}
_ADDING_ALIAS = threading.Lock()


class Subject(ExitStack):
    """`pool` has options for SQLAlchemy's engine."""

    def __init__(
        self, kind: str, url: str = URL, timeout: float = 30, handler_timeout: float = 60, **pool: Any
    ) -> None:
        super().__init__()
        self.kind, self.consumer = kind, str(uuid4())
        self.api: Any = aio if "async" in kind else postrider
        self.loop = asyncio.new_event_loop()
        self.callback(self.loop.close)
        self.on_outcome: Callable[[], object] = lambda: None
        database = self._open(url, pool)
        self.processor = Manual(
            self.consumer,
            None if database else url,
            Limits(attempts=1, statement_timeout=timeout, handler_timeout=handler_timeout),
            database=database,
            on_outcome=lambda *_: self.on_outcome(),
            api=self.api,
        )
        self.callback(lambda: self.finish(self.processor.close()))

    def _open(self, url: str, pool: dict[str, Any]) -> object:
        parsed = make_url(url)
        if self.kind in ("psycopg", "asyncio"):
            return None
        if "django" in self.kind:
            default = connections.settings["default"]
            options = default["OPTIONS"] | CONNECT_TIMEOUT | {"port": parsed.port, "sslmode": "disable"}
            options |= {"pool": {"min_size": 3}} if "pool" in self.kind else {}
            self.alias = alias = add_alias(default | {"OPTIONS": options, "NAME": parsed.database})
            self.callback(connections[alias].close_pool)
            self.callback(connections.close_all)
            if "pool" in self.kind:
                # A proxy would count the connections that the pool is still opening as the library's.
                connections[alias].pool.open(wait=True)
            return postrider.django.Database(alias)
        driver, plain = ("asyncpg", "ssl") if self.kind == "asyncpg" else ("psycopg", "sslmode")
        parsed = parsed.set(drivername=f"postgresql+{driver}", query={plain: "disable"})
        if self.kind == "sqlalchemy":
            parsed = parsed.update_query_dict(CONNECT_TIMEOUT)
        self.engine: Any = (create_async_engine if self.api is aio else create_engine)(parsed, **pool)
        self.callback(lambda: self.finish(self.engine.dispose()))
        return self.api.sqlalchemy.Database(self.engine)

    def finish(self, result: Any) -> Any:
        return self.loop.run_until_complete(result) if self.api is aio else result

    def execute(self, database: Any, query: str) -> Any:
        if hasattr(database, "cursor"):
            return database.cursor().execute(query)
        return database.execute(text(query))

    def process(self, *queries: str, then: Callable[[Any], Any] | None = None, body: bytes = b"") -> Any:
        """Processes a new message with a handler that runs the queries."""

        def handle(_: Message, database: Any) -> None:
            for query in queries:
                self.execute(database, query)
            if then:
                then(database)

        async def handle_async(_: Message, database: Any) -> None:
            for query in queries:
                await self.execute(database, query)
            if then:
                await then(database)

        handler = handle_async if self.api is aio else handle
        return self.finish(self.processor.process(Message(str(uuid4()), body), handler))


def for_each(test: unittest.TestCase, check: Callable[[str], None], kinds: Sequence[str] = KINDS) -> None:
    """Checks all kinds at the same time, because they mostly wait."""
    threads = ThreadPoolExecutor(len(kinds))
    for kind, future in [(kind, threads.submit(check, kind)) for kind in kinds]:
        with test.subTest(kind):
            future.result(60)
    threads.shutdown(wait=False)


def add_alias(settings: dict[str, Any]) -> str:
    """Django keeps one pool for each alias, so subjects that shared an alias could get each other's pools."""
    alias = str(uuid4())
    with _ADDING_ALIAS:
        # This makes a copy, because other threads may be iterating over the aliases.
        connections.settings = connections.settings | {alias: settings}
    return alias
