"""The consumer that the conformance suite runs. tests/clients/loops.rs describes its behaviour."""

import asyncio
import os
import signal
import socket
import sys
import threading
import time
from contextlib import closing, suppress
from datetime import timedelta
from os import environ
from typing import Any, cast

import psycopg

import postrider
from postrider import Message, aio

HANDLE = "select handle(%s, %s, %s, %s, %s)"
SABOTAGE = {"swallow": "select 1 / 0", "rollback": "rollback", "commit": "commit"}
INBOX = postrider.Inbox("report-worker", check_sequence=True)
STOP = threading.Event()
STATUS = postrider.Status()
RETRY_FOR_MS = int(environ.get("RETRY_FOR_MS", 0))


def on_outcome(message: Message, outcome: str, seconds: float) -> None:
    if message.type != "placed":
        os.write(1, f"outcome {message.id} {outcome}\n".encode())


OPTIONS: dict[str, Any] = {
    "queue": environ["QUEUE"],
    "database_url": environ["DATABASE_URL"],
    "amqp_url": environ["AMQP_URL"],
    "prefetch": int(environ["PREFETCH"]) or None,
    "workers": int(environ["WORKERS"]),
    "batch_size": int(environ["BATCH_SIZE"]),
    "batch_wait": int(environ["BATCH_WAIT_MS"]) / 1000,
    "limits": postrider.Limits(
        attempts=3,
        handler_timeout=int(environ.get("HANDLER_TIMEOUT_MS", 0)) / 1000 or 60,
        statement_timeout=int(environ.get("STATEMENT_TIMEOUT_MS", 0)) / 1000 or 30,
    ),
    "partitions": int(environ.get("PARTITIONS", 0)) or None,
    "on_outcome": on_outcome,
    "retry_for": timedelta(milliseconds=RETRY_FOR_MS) if RETRY_FOR_MS else None,
    "status": STATUS,
}


def print_status() -> None:
    printed = ""
    while True:
        if (current := str(STATUS)) != printed:
            os.write(1, f"status {current}\n".encode())
            printed = current
        time.sleep(0.05)


def serve_metrics(port: int) -> None:
    from opentelemetry.exporter.prometheus import PrometheusMetricReader
    from opentelemetry.metrics import set_meter_provider
    from opentelemetry.sdk.metrics import MeterProvider
    from prometheus_client import start_http_server

    set_meter_provider(MeterProvider([PrometheusMetricReader()]))
    start_http_server(port, "127.0.0.1")


def echo(message: Message) -> None:
    if message.type == "echo":
        types = [type(value).__name__ for value in message.headers.values()]
        route = f"exchange={message.exchange} routing_key={message.routing_key}"
        os.write(1, f"seen {message.id} {route} {message!r} {types}\n".encode())
        cast(dict[str, object], message.headers).update(changed=True, aggregate_id="changed")


def arguments(message: Message) -> tuple[object, ...]:
    return message.id, message.type, message.headers.get("tenant"), message.body, message.correlation_id


def fail(message: Message) -> None:
    if message.type == "poison":
        raise postrider.PoisonError("unknown product")
    if message.type == "panic":
        raise RuntimeError("not storable: \0 \udcff")
    if message.type == "commit":
        raise RuntimeError("the second half failed")
    if message.type == "crash":
        os._exit(1)


def write_late(message: Message, cursor: psycopg.Cursor[Any]) -> None:
    time.sleep(0.05)
    with suppress(psycopg.Error):
        cursor.execute(HANDLE, arguments(message))
    os.write(1, f"late {message.id}\n".encode())


async def write_late_async(message: Message, cursor: psycopg.AsyncCursor[Any]) -> None:
    await asyncio.sleep(0.05)
    with suppress(psycopg.Error):
        await cursor.execute(HANDLE, arguments(message))
    os.write(1, f"late {message.id}\n".encode())


async def fail_async() -> None:
    raise RuntimeError("one step failed")


def handle(message: Message, database: psycopg.Connection[Any]) -> None:
    echo(message)
    if message.type == "late":
        threading.Thread(target=write_late, args=(message, database.cursor())).start()
        raise RuntimeError("one step failed")
    if message.type == "restart":
        database.rollback()
    database.execute(HANDLE, arguments(message))
    if message.type in SABOTAGE:
        with suppress(psycopg.Error):
            database.execute(SABOTAGE[message.type])
    if message.type == "query":
        for statement in message.body.splitlines():
            database.execute(statement)
    if message.type == "call":
        with socket.create_connection(("127.0.0.1", int(message.body))) as service:
            service.recv(1)
    if message.type == "busy":
        time.sleep(int(message.body) / 1000)
    if message.type == "sleep" and STOP.wait(int(message.body) / 1000):
        raise InterruptedError("gave up")
    fail(message)


async def handle_async(message: Message, database: psycopg.AsyncConnection[Any]) -> None:
    echo(message)
    if message.type == "late":
        await asyncio.gather(write_late_async(message, database.cursor()), fail_async())
    if message.type == "restart":
        await database.rollback()
    await database.execute(HANDLE, arguments(message))
    if message.type in SABOTAGE:
        with suppress(psycopg.Error):
            await database.execute(SABOTAGE[message.type])
    if message.type == "query":
        for statement in message.body.splitlines():
            await database.execute(statement)
    if message.type == "call":
        reader, writer = await asyncio.open_connection("127.0.0.1", int(message.body))
        with closing(writer):
            while not reader.at_eof():
                with suppress(asyncio.CancelledError):
                    await reader.read()
    if message.type in ("sleep", "busy"):
        await asyncio.sleep(int(message.body) / 1000)
    fail(message)


async def main() -> None:
    task = asyncio.create_task(aio.consume(INBOX, handle_async, **OPTIONS))
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    with suppress(asyncio.CancelledError):
        await task


if "METRICS_PORT" in environ:
    serve_metrics(int(environ["METRICS_PORT"]))
threading.Thread(target=print_status, daemon=True).start()
if "asyncio" in sys.argv:
    asyncio.run(main())
else:
    signal.signal(signal.SIGTERM, lambda *_: STOP.set())
    postrider.consume(INBOX, handle, stop=STOP, **OPTIONS)
print("driver stopped", flush=True)
