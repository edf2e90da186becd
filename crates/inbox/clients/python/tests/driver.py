"""The consumer that the conformance suite runs. tests/clients/loops.rs describes its behaviour."""

import asyncio
import signal
import sys
import threading
from contextlib import suppress
from os import environ

import psycopg

import postrider
from postrider import aio

HANDLE = "select handle(%s, %s, %s, %s)"
SABOTAGE = {"swallow": "select 1 / 0", "rollback": "rollback"}
INBOX = postrider.Inbox("report-worker", check_sequence=True)
OPTIONS = {
    "queue": environ["QUEUE"],
    "database_url": environ["DATABASE_URL"],
    "amqp_url": environ["AMQP_URL"],
    "prefetch": int(environ["PREFETCH"]),
    "limits": postrider.Limits(attempts=3, early_wait=int(environ["EARLY_WAIT_MS"]) / 1000),
}


def arguments(message):
    if message.type == "poison":
        raise postrider.PoisonError("unknown product")
    if message.type == "panic":
        raise RuntimeError("not storable: \0 \udcff")
    return message.id, message.type, message.headers.get("tenant"), message.body


def handle(message, database):
    database.execute(HANDLE, arguments(message))
    if message.type in SABOTAGE:
        with suppress(psycopg.Error):
            database.execute(SABOTAGE[message.type])


async def handle_async(message, database):
    await database.execute(HANDLE, arguments(message))
    if message.type in SABOTAGE:
        with suppress(psycopg.Error):
            await database.execute(SABOTAGE[message.type])


def without_inbox(self, message, handler):
    with self._connection.transaction():
        handler(message, self._connection)


async def without_inbox_async(self, message, handler):
    async with self._connection.transaction():
        await handler(message, self._connection)


async def main():
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    with suppress(asyncio.CancelledError):
        await aio.consume(INBOX, handle_async, **OPTIONS)


if "WITHOUT_INBOX" in environ:
    postrider.Processor.process = without_inbox
    aio.Processor.process = without_inbox_async
if "asyncio" in sys.argv:
    asyncio.run(main())
else:
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    postrider.consume(INBOX, handle, stop=stop, **OPTIONS)
print("driver stopped", flush=True)
