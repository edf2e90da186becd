"""The conformance suite's consumer for the ORM adapters. Its argument is the name of the adapter."""

import asyncio
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from datetime import timedelta
from os import environ
from typing import Any

import postrider
from postrider import Message, aio

INBOX = postrider.Inbox("report-worker", check_sequence=True)
STATUS = postrider.Status()
WORKERS = int(environ["WORKERS"])
RETRY_FOR_MS = int(environ.get("RETRY_FOR_MS", 0))
OPTIONS: dict[str, Any] = {
    "queue": environ["QUEUE"],
    "amqp_url": environ["AMQP_URL"],
    "prefetch": int(environ["PREFETCH"]) or None,
    "workers": WORKERS,
    "batch_size": int(environ["BATCH_SIZE"]),
    "batch_wait": int(environ["BATCH_WAIT_MS"]) / 1000,
    "limits": postrider.Limits(
        attempts=3,
        early_wait=int(environ["EARLY_WAIT_MS"]) / 1000,
        statement_timeout=int(environ.get("STATEMENT_TIMEOUT_MS", 0)) / 1000 or 30,
    ),
    "retry_for": timedelta(milliseconds=RETRY_FOR_MS) if RETRY_FOR_MS else None,
    "partitions": int(environ.get("PARTITIONS", 0)) or None,
    "status": STATUS,
}
HANDLE = "select handle(:id, :type, :tenant, :body, :correlation_id)"


def arguments(message: Message) -> dict[str, Any]:
    return {
        "id": message.id,
        "type": message.type,
        "tenant": message.headers.get("tenant"),
        "body": message.body,
        "correlation_id": message.correlation_id,
    }


def print_status() -> None:
    printed = ""
    while True:
        if (current := str(STATUS)) != printed:
            os.write(1, f"status {current}\n".encode())
            printed = current
        time.sleep(0.05)


def consume(database: postrider.Database, handler: postrider.Handler) -> None:
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    postrider.consume(INBOX, handler, database=database, stop=stop, **OPTIONS)


def with_django() -> None:
    from django.conf import settings
    from psycopg.conninfo import conninfo_to_dict

    from postrider.django import Database

    def handle(message: Message, connection: Any) -> None:
        with connection.cursor() as cursor:
            cursor.execute("select handle(%s, %s, %s, %s, %s)", list(arguments(message).values()))

    options = conninfo_to_dict(environ["DATABASE_URL"], connect_timeout=10)
    default = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
    settings.configure(DATABASES={"default": default})
    consume(Database(), handle)


def with_sqlalchemy() -> None:
    from sqlalchemy import create_engine, make_url, text

    from postrider.sqlalchemy import Database

    url = make_url(environ["DATABASE_URL"]).set(drivername="postgresql+psycopg")
    engine = create_engine(url, pool_size=2 * WORKERS + 1, connect_args={"connect_timeout": 10})
    consume(Database(engine), lambda message, session: session.execute(text(HANDLE), arguments(message)))


async def with_sqlalchemy_asyncio() -> None:
    from sqlalchemy import make_url, text
    from sqlalchemy.ext.asyncio import create_async_engine

    from postrider.aio.sqlalchemy import Database

    async def handle(message: Message, session: Any) -> None:
        await session.execute(text(HANDLE), arguments(message))

    url = make_url(environ["DATABASE_URL"]).set(drivername="postgresql+asyncpg")
    engine = create_async_engine(url, pool_size=2 * WORKERS + 1)
    task = asyncio.create_task(aio.consume(INBOX, handle, database=Database(engine), **OPTIONS))
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    with suppress(asyncio.CancelledError):
        await task


threading.Thread(target=print_status, daemon=True).start()
if sys.argv[1] == "sqlalchemy_asyncio":
    asyncio.run(with_sqlalchemy_asyncio())
else:
    {"django": with_django, "sqlalchemy": with_sqlalchemy}[sys.argv[1]]()
print("driver stopped", flush=True)
