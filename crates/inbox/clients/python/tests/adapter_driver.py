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
from uuid import uuid4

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
        handler_timeout=int(environ.get("HANDLER_TIMEOUT_MS", 0)) / 1000 or 60,
        statement_timeout=int(environ.get("STATEMENT_TIMEOUT_MS", 0)) / 1000 or 30,
    ),
    "retry_for": timedelta(milliseconds=RETRY_FOR_MS) if RETRY_FOR_MS else None,
    "partitions": int(environ.get("PARTITIONS", 0)) or None,
    "status": STATUS,
    "on_outcome": lambda message, outcome, _: report(message, f"outcome {message.id} {outcome}"),
}
HANDLE = "select handle(:id, :type, :tenant, :body, :correlation_id)"
#: The neighbour that shares the pool sends this statement. tests/clients/neighbour.rs describes it.
REQUEST = "select serve_request(0.1)"
POOL_SIZE = 2 * WORKERS + 2
#: tests/clients/conformance/poolers.rs describes this variable.
DRIVER = environ.get("POOLED_DRIVER", "")
#: What each driver needs behind a pooler that keeps no prepared statements.
CONNECT_ARGS: dict[str, Any] = {
    "psycopg": {"prepare_threshold": None},
    "asyncpg": {
        "statement_cache_size": 0,
        "prepared_statement_cache_size": 0,
        "prepared_statement_name_func": lambda: str(uuid4()),
    },
}


def arguments(message: Message) -> dict[str, Any]:
    return {
        "id": message.id,
        "type": message.type,
        "tenant": message.headers.get("tenant"),
        "body": message.body,
        "correlation_id": message.correlation_id,
    }


def report(message: Message, line: str) -> None:
    if message.type != "placed":
        os.write(1, f"{line}\n".encode())


def handle_in_session(message: Message, session: Any) -> None:
    from sqlalchemy import event, text

    event.listen(session, "after_commit", lambda _: report(message, f"hook {message.id}"))
    session.execute(text(HANDLE), arguments(message))


def print_status() -> None:
    printed = ""
    while True:
        if (current := str(STATUS)) != printed:
            os.write(1, f"status {current}\n".encode())
            printed = current
        time.sleep(0.05)


def print_request(result: str) -> None:
    os.write(1, f"request {' '.join(result.split())}\n".encode())


def consume(database: postrider.Database, handler: postrider.Handler) -> None:
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    postrider.consume(INBOX, handler, database=database, stop=stop, **OPTIONS)


def with_django() -> None:
    from django.conf import settings
    from psycopg.conninfo import conninfo_to_dict

    from postrider.django import Database

    def handle(message: Message, connection: Any) -> None:
        connection.on_commit(lambda: report(message, f"hook {message.id}"))
        with connection.cursor() as cursor:
            cursor.execute("select handle(%s, %s, %s, %s, %s)", list(arguments(message).values()))

    options = conninfo_to_dict(environ["DATABASE_URL"], connect_timeout=10)
    options["server_side_binding"] = DRIVER == "server_side_binding"
    default = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
    settings.configure(DATABASES={"default": default})
    consume(Database(), handle)


def with_sqlalchemy() -> None:
    from sqlalchemy import create_engine, make_url, text

    from postrider.sqlalchemy import Database

    def serve_requests() -> None:
        while True:
            try:
                with engine.begin() as connection:
                    request = connection.scalar(text(REQUEST))
                print_request(f"stored {request}")
            except Exception as error:
                print_request(f"failed {error}")
            time.sleep(0.1)

    url = make_url(environ["DATABASE_URL"]).set(drivername=f"postgresql+{DRIVER or 'psycopg'}")
    engine = create_engine(
        url, pool_size=POOL_SIZE, connect_args={"connect_timeout": 10} | CONNECT_ARGS.get(DRIVER, {})
    )
    threading.Thread(target=serve_requests, daemon=True).start()
    consume(Database(engine), handle_in_session)


async def with_sqlalchemy_asyncio() -> None:
    from sqlalchemy import make_url, text
    from sqlalchemy.ext.asyncio import create_async_engine

    from postrider.aio.sqlalchemy import Database

    async def handle(message: Message, session: Any) -> None:
        await session.run_sync(lambda blocking: handle_in_session(message, blocking))

    async def serve_requests() -> None:
        while True:
            try:
                async with engine.begin() as connection:
                    request = await connection.scalar(text(REQUEST))
                print_request(f"stored {request}")
            except Exception as error:
                print_request(f"failed {error}")
            await asyncio.sleep(0.1)

    url = make_url(environ["DATABASE_URL"]).set(drivername=f"postgresql+{DRIVER or 'asyncpg'}")
    engine = create_async_engine(url, pool_size=POOL_SIZE, connect_args=CONNECT_ARGS.get(DRIVER, {}))
    neighbour = asyncio.create_task(serve_requests())
    task = asyncio.create_task(aio.consume(INBOX, handle, database=Database(engine), **OPTIONS))
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    with suppress(asyncio.CancelledError):
        await task
    neighbour.cancel()


threading.Thread(target=print_status, daemon=True).start()
if sys.argv[1] == "sqlalchemy_asyncio":
    asyncio.run(with_sqlalchemy_asyncio())
else:
    {"django": with_django, "sqlalchemy": with_sqlalchemy}[sys.argv[1]]()
print("driver stopped", flush=True)
