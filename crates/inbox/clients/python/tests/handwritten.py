"""A minimal consumer without the library. It is the baseline for the library's cost per message."""

import signal
import threading
from os import environ
from typing import Any

import pika
import psycopg

CLAIM = "insert into handwritten_inbox (message_id) values (%s) on conflict do nothing"
HANDLE = "select handle(%s, %s, %s, %s, %s)"


def on_message(channel: Any, method: Any, properties: Any, body: bytes) -> None:
    if database.execute(CLAIM, [properties.message_id]).rowcount:
        tenant = (properties.headers or {}).get("tenant")
        arguments = [properties.message_id, properties.type, tenant, body, properties.correlation_id]
        database.execute(HANDLE, arguments)
    database.commit()
    channel.basic_ack(method.delivery_tag)


stop = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stop.set())
with (
    psycopg.connect(environ["DATABASE_URL"]) as database,
    pika.BlockingConnection(pika.URLParameters(environ["AMQP_URL"])) as broker,
):
    subscription = broker.channel()
    subscription.basic_qos(prefetch_count=32)
    subscription.basic_consume(environ["QUEUE"], on_message)
    print("status ready", flush=True)
    while not stop.is_set():
        broker.process_data_events(time_limit=0.2)
print("driver stopped", flush=True)
