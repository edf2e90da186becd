"""The baseline of the benchmark: a consumer without the library, with one transaction for each message."""

from os import environ
from typing import Any

import pika
import psycopg
from psycopg.pq import ExecStatus

CLAIM = b"insert into handwritten_inbox values ($1) on conflict do nothing"
HANDLE = "select handle(%s, %s, %s, %s, %s)"
PREFETCH = 64


class Consumer:
    def __init__(self, database: psycopg.Connection[Any], channel: Any) -> None:
        self._database = database
        self._channel = channel
        self._committed = self._acknowledged = 0
        database.pgconn.prepare(b"claim", CLAIM)

    def on_message(self, _channel: object, method: Any, properties: Any, body: bytes) -> None:
        if self._begin_and_claim(properties.message_id):
            tenant = (properties.headers or {}).get("tenant")
            arguments = properties.message_id, properties.type, tenant, body, properties.correlation_id
            self._database.execute(HANDLE, arguments)
        self._database.commit()
        self._committed = method.delivery_tag
        if self._committed - self._acknowledged >= PREFETCH // 2:
            self.acknowledge()

    def acknowledge(self) -> None:
        if self._committed > self._acknowledged:
            self._channel.basic_ack(self._committed, multiple=True)
            self._acknowledged = self._committed

    def _begin_and_claim(self, message_id: str) -> bool:
        """Takes one round trip. libpq's own calls cost much less than `Connection.pipeline`."""
        libpq = self._database.pgconn
        libpq.enter_pipeline_mode()
        libpq.send_query_params(b"begin", None)
        libpq.send_query_prepared(b"claim", [message_id.encode()])
        libpq.pipeline_sync()
        # Each statement's result is followed by None, and the pipeline ends with a result of its own.
        _, _, claim, _, _ = (libpq.get_result() for _ in range(5))
        libpq.exit_pipeline_mode()
        if claim is None or claim.status != ExecStatus.COMMAND_OK:
            raise RuntimeError(libpq.get_error_message())
        return claim.command_tuples == 1


with (
    psycopg.connect(environ["DATABASE_URL"], autocommit=True) as database,
    pika.BlockingConnection(pika.URLParameters(environ["AMQP_URL"])) as broker,
):
    subscription = broker.channel()
    subscription.basic_qos(prefetch_count=PREFETCH)
    consumer = Consumer(database, subscription)
    subscription.basic_consume(environ["QUEUE"], consumer.on_message)
    while True:
        broker.sleep(0.2)
        consumer.acknowledge()
