"""The RabbitMQ side of the consumer loops: receiving, acknowledging and parking."""

import copy
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pika
from pika.data import encode_value
from pika.exceptions import AMQPError, UnroutableError
from pika.spec import Basic, BasicProperties

from ._model import Message, RejectedError, describe
from ._retry import log


@dataclass(frozen=True)
class Delivery:
    method: Basic.Deliver
    properties: BasicProperties
    message: Message
    #: Thread-safe. Raises if the connection has been lost.
    acknowledge: Callable[[], None]


class Queue:
    """A queue and its parking queue."""

    def __init__(self, url: str, name: str, prefetch: int) -> None:
        if not url.startswith(("amqp://", "amqps://")):
            raise ValueError("amqp_url must start with amqp:// or amqps://")
        if not name or not 1 <= prefetch <= 65535:
            raise ValueError("queue must not be empty, and prefetch must be between 1 and 65535")
        self.name = name
        self.prefetch = prefetch
        self.parameters = pika.URLParameters(url)
        if self.parameters.heartbeat is None:
            # pika then detects a silent broker within 22 seconds.
            self.parameters.heartbeat = 6
        if self.parameters.blocked_connection_timeout is None:
            self.parameters.blocked_connection_timeout = 60

    def park(self, delivery: Delivery, consumer: str, rejection: RejectedError) -> None:
        """Publishes a copy to the parking queue and waits for the confirm.

        It uses a separate connection, so that a refused publish does not requeue the original.
        """
        headers = _encodable(delivery.properties.headers or {}) | {
            "inbox_parked_reason": rejection.reason,
            "inbox_parked_error": describe(rejection)[:1000],
            "inbox_parked_attempts": rejection.attempts,
            "inbox_parked_first_failure": rejection.first_failed_at,
            "inbox_parked_consumer": consumer,
            "inbox_parked_queue": self.name,
            "inbox_parked_exchange": delivery.method.exchange,
            "inbox_parked_routing_key": delivery.method.routing_key,
        }
        # The copy must not be routed elsewhere, expire, or be refused for naming another user.
        headers.pop("CC", None)
        properties = copy.copy(delivery.properties)
        properties.headers, properties.expiration, properties.user_id = headers, None, None
        properties.delivery_mode = 2
        parking = f"{self.name}.parked"
        with pika.BlockingConnection(self.parameters) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            try:
                channel.basic_publish("", parking, delivery.message.body, properties, mandatory=True)
            except UnroutableError:
                raise LookupError(f"queue {parking} is missing: run `postrider queue declare`") from None
        log.error("%s: %s, parked: %s", delivery.message.id, rejection.reason, rejection)


class Subscription:
    """Consumes on a background thread, so that heartbeats continue while a handler runs.

    The thread passes each delivery to `receive`, and finally the error that ended the subscription.
    """

    def __init__(self, queue: Queue, receive: Callable[[Delivery | Exception], object]) -> None:
        self._queue = queue
        self._receive = receive
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="postrider-amqp", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closing.set()
        self._thread.join(5)

    def _run(self) -> None:
        try:
            connection = pika.BlockingConnection(self._queue.parameters)
            try:
                self._consume(connection)
            finally:
                _disconnect(connection)
        except Exception as error:
            if not self._closing.is_set():
                self._receive(error)

    def _consume(self, connection: pika.BlockingConnection) -> None:
        def on_message(_: object, method: Any, properties: BasicProperties, body: bytes) -> None:
            def acknowledge() -> None:
                connection.add_callback_threadsafe(lambda: channel.basic_ack(method.delivery_tag))

            headers: dict[Any, Any] = dict(properties.headers or {})
            message = Message(_text(properties.message_id), body, _text(properties.type), headers)
            self._receive(Delivery(method, properties, message, acknowledge))

        channel = connection.channel()
        channel.basic_qos(prefetch_count=self._queue.prefetch)
        channel.basic_consume(self._queue.name, on_message)
        while not self._closing.is_set():
            connection.process_data_events(time_limit=0.2)
            if not channel.is_open or not channel.consumer_tags:
                raise ConnectionError("RabbitMQ closed the channel or cancelled the consumer")
        connection.process_data_events(time_limit=0)  # Sends the last acknowledgement.


def _disconnect(connection: pika.BlockingConnection) -> None:
    """Drops the connection. pika's close() first cancels the consumer, which can reorder a quorum queue."""
    if connection.is_open:
        with suppress(AMQPError):
            connection._impl._terminate_stream(AMQPError("the consumer has stopped"))
            connection.sleep(1)  # Raises as soon as the socket is closed.


def _text(value: object) -> str:
    """pika returns None for a missing property, and bytes for one that is not UTF-8."""
    return value if isinstance(value, str) else ""


def _encodable(value: Any) -> Any:
    """Turns floats into text if the installed pika can decode but not encode them."""
    if isinstance(value, dict):
        return {name: _encodable(item) for name, item in value.items()}
    if isinstance(value, list):
        return [_encodable(item) for item in value]
    try:
        encode_value([], value)
    except AMQPError:
        return str(value)
    return value
