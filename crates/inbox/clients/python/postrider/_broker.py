"""The RabbitMQ side of the consumer loops: receiving, acknowledging and parking."""

import copy
import re
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pika
from pika.data import encode_value
from pika.exceptions import AMQPError, ChannelClosedByBroker, UnroutableError
from pika.spec import PRECONDITION_FAILED, Basic, BasicProperties

from . import _properties
from ._job import Job
from ._model import Message, describe, with_original_route
from ._retry import log
from ._status import SUBSCRIPTION, Status

#: One year in milliseconds.
_NO_TIMEOUT = 365 * 24 * 3600 * 1000


@dataclass(frozen=True)
class Delivery:
    method: Basic.Deliver
    properties: BasicProperties


class Queue:
    """A queue and its parking queue."""

    def __init__(self, urls: str | Sequence[str], name: str, prefetch: int) -> None:
        urls = re.split(r",\s*(?=amqps?://)", urls) if isinstance(urls, str) else urls
        if not urls or not all(url.startswith(("amqp://", "amqps://")) for url in urls):
            raise ValueError("amqp_url must start with amqp:// or amqps://")
        if not name or not 1 <= prefetch <= 65535:
            raise ValueError("queue must not be empty, and prefetch must be between 1 and 65535")
        self.name = name
        self.prefetch = prefetch
        self._brokers = [pika.URLParameters(url) for url in urls]
        for parameters in self._brokers:
            if parameters.heartbeat is None:
                # pika then detects a silent broker within 22 seconds.
                parameters.heartbeat = 6
            if parameters.blocked_connection_timeout is None:
                parameters.blocked_connection_timeout = 60

    def connect(self) -> pika.BlockingConnection:
        """Tries each broker, beginning with the one that worked last."""
        brokers = self._brokers
        for index, parameters in enumerate(brokers[:-1]):
            try:
                return pika.BlockingConnection(parameters)
            except Exception as error:
                log.warning("cannot connect to %s, trying the next broker: %r", parameters.host, error)
                self._brokers = brokers[index + 1 :] + brokers[: index + 1]
        return pika.BlockingConnection(brokers[-1])

    def park(self, job: Job, consumer: str) -> None:
        """Publishes a copy to the parking queue and waits for the confirm.

        It uses a separate connection, so that a refused publish does not requeue the original.
        """
        delivery, message, rejection = job.delivery, job.message, job.step.cause.as_rejection()
        headers = _encodable(delivery.properties.headers or {}) | {
            "inbox_parked_reason": job.step.reason,
            "inbox_parked_error": describe(rejection)[:1000],
            "inbox_parked_attempts": rejection.attempts,
            "inbox_parked_first_failure": rejection.first_failed_at,
            "inbox_parked_consumer": consumer,
            "inbox_parked_queue": self.name,
            "inbox_parked_exchange": message.exchange,
            "inbox_parked_routing_key": message.routing_key,
        }
        # The copy must not be routed elsewhere, expire, or be refused for naming another user.
        headers.pop("CC", None)
        properties = copy.copy(delivery.properties)
        properties.headers, properties.expiration, properties.user_id = headers, None, None
        properties.delivery_mode = 2
        parking = f"{self.name}.parked"
        with self.connect() as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            try:
                channel.basic_publish("", parking, message.body, properties, mandatory=True)
            except UnroutableError:
                raise LookupError(f"queue {parking} is missing: run `postrider queue declare`") from None


class Subscription:
    """Consumes on a background thread, so that heartbeats continue while a handler runs.

    The thread passes each delivery to `receive`, and finally the error that ended the subscription.
    """

    def __init__(self, queue: Queue, receive: Callable[[Job | Exception], object], status: Status) -> None:
        self._queue = queue
        self._status = status
        self._receive = receive
        self._closing = threading.Event()
        self._channel: Any = None
        self._thread = threading.Thread(target=self._run, name="postrider-amqp", daemon=True)
        self._thread.start()

    def acknowledge(self, jobs: list[Job]) -> None:
        """Thread-safe. If the connection has been lost, RabbitMQ delivers the messages again."""

        def send() -> None:
            for job in jobs:
                self._channel.basic_ack(job.delivery.method.delivery_tag)

        if jobs:
            with suppress(AMQPError):
                self._channel.connection.add_callback_threadsafe(send)

    def close(self) -> None:
        self._closing.set()
        self._thread.join(5)

    def _run(self) -> None:
        try:
            # When its consumer timeout expires, RabbitMQ 4.3 gives only the oldest messages to the next
            # consumer, which then overtakes the others.
            arguments = {"x-consumer-timeout": _NO_TIMEOUT} if self._queue.prefetch > 1 else None
            if not self._connect_and_consume(arguments):
                self._connect_and_consume(None)
        except Exception as error:
            if not self._closing.is_set():
                self._status._set(SUBSCRIPTION, "broker", describe(error))
                self._receive(error)

    def _connect_and_consume(self, arguments: dict[str, Any] | None) -> bool:
        connection = self._queue.connect()
        try:
            return self._consume(connection, arguments)
        finally:
            _disconnect(connection)

    def _consume(self, connection: pika.BlockingConnection, arguments: dict[str, Any] | None) -> bool:
        """Returns false if the broker refuses the arguments, as RabbitMQ 4.3 does for a classic queue."""

        def on_message(_: object, method: Any, properties: BasicProperties, body: bytes) -> None:
            message = Message(
                _text(properties.message_id),
                body,
                _text(properties.type),
                dict[Any, Any](properties.headers or {}),
                method.redelivered,
                method.exchange,
                method.routing_key,
                **{name: getattr(properties, name) for name in _properties.OPTIONAL},
            )
            self._receive(Job(with_original_route(message), Delivery(method, properties)))

        self._channel = channel = connection.channel()
        channel.basic_qos(prefetch_count=self._queue.prefetch)
        try:
            channel.basic_consume(self._queue.name, on_message, arguments=arguments)
        except ChannelClosedByBroker as error:
            if arguments and error.reply_code == PRECONDITION_FAILED:
                return False
            raise
        self._status._clear(SUBSCRIPTION)
        while not self._closing.is_set():
            connection.process_data_events(time_limit=0.2)
            if not channel.is_open or not channel.consumer_tags:
                raise ConnectionError("RabbitMQ closed the channel or cancelled the consumer")
        connection.process_data_events(time_limit=0)  # Sends the last acknowledgement.
        return True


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
