"""The RabbitMQ side of the consumer loops: receiving and acknowledging."""

import math
import re
import threading
import time
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import pika
from pika.exceptions import AMQPError, ChannelClosedByBroker
from pika.spec import NOT_FOUND, PRECONDITION_FAILED, Basic, BasicProperties

from .._handling import properties as stored_properties
from .._handling.job import Job
from .._model import Message, describe
from .._route import with_original_route
from .._telemetry.log import log
from .._telemetry.status import SUBSCRIPTION, Status
from .acknowledgements import LONGEST_WAIT, Acknowledgements
from .handover import LEFT, Count, LeftError
from .partitions import Partitions
from .url import brokers

#: One year in milliseconds.
_NO_TIMEOUT = 365 * 24 * 3600 * 1000
#: The seconds for subscribing. A queue without a quorum can be silent while heartbeats continue.
_DEADLINE = 35
#: The seconds after which RabbitMQ no longer counts the consumers that have just left.
_DEPARTURE = 1


class Delivery(NamedTuple):
    method: Basic.Deliver
    properties: BasicProperties


class Queue:
    """A queue and the brokers that have it."""

    def __init__(self, urls: str | Sequence[str], name: str, prefetch: int, partitions: Partitions) -> None:
        self._brokers = brokers(urls)
        if not name or not 1 <= prefetch <= 65535:
            raise ValueError("queue must not be empty, and prefetch must be between 1 and 65535")
        self.name = name
        self.partitions = partitions
        #: That of each subscription.
        self.prefetch = partitions.share_of(prefetch)
        for parameters in self._brokers:
            if parameters.heartbeat is None:
                # pika then detects a silent broker within 22 seconds.
                parameters.heartbeat = 6
            if parameters.blocked_connection_timeout is None:
                parameters.blocked_connection_timeout = 60

    def connect(self) -> pika.BlockingConnection:
        """Tries each broker, beginning with the one that worked last."""
        # pika deprecates its blocking connection, which a program can do nothing about. The filter covers
        # only this module's calls, and is renewed because a program can replace the filters at any time.
        warnings.filterwarnings("ignore", category=DeprecationWarning, module=f"{re.escape(__name__)}$")
        brokers = self._brokers
        for index, parameters in enumerate(brokers[:-1]):
            try:
                return pika.BlockingConnection(parameters)
            except Exception as error:
                log.warning("cannot connect to %s, trying the next broker: %r", parameters.host, error)
                self._brokers = brokers[index + 1 :] + brokers[: index + 1]
        return pika.BlockingConnection(brokers[-1])


class Subscription:
    """Consumes on a background thread, so that heartbeats continue while a handler runs.

    The thread passes the deliveries to `receive`, and finally the error that ended the subscription. It calls
    `check` several times a second with a function that counts the queue's consumers, and `check` can end the
    subscription by raising. With `if_unattended`, it subscribes only if the queue has no consumer.
    """

    def __init__(
        self,
        queue: Queue,
        spare: int,
        receive: Callable[[list[Job] | Exception], object],
        status: Status,
        check: Callable[[Count], None],
        if_unattended: bool,
    ) -> None:
        self._check = check
        self._if_unattended = if_unattended
        self._acknowledgements = Acknowledgements(queue.prefetch, spare)
        self._lock = threading.Lock()
        self._queue = queue
        self._status = status
        self._receive = receive
        self._arrived: list[Job] = []
        self._closing = threading.Event()
        self._channel: Any = None
        self._thread = threading.Thread(target=self._run, name="postrider-amqp", daemon=True)
        self._thread.start()

    def acknowledge(self, jobs: list[Job]) -> None:
        """Thread-safe. If the connection has been lost, RabbitMQ delivers the messages again."""
        now = time.monotonic()
        with self._lock:
            for job in jobs:
                self._acknowledgements.settle(job.delivery.method.delivery_tag, now)
        # If the next handler ended the process, these would be set aside twice or use up another delivery.
        is_urgent = any(job.message.redelivered or job.result.kind == "stopped" for job in jobs)
        if is_urgent or self._acknowledgements.due <= now:
            self.flush()

    def flush(self) -> None:
        """Sends the acknowledgements that are waiting for others. Thread-safe."""
        if self._acknowledgements.due < math.inf:
            with suppress(AMQPError):
                self._channel.connection.add_callback_threadsafe(self._send)

    def _send(self) -> None:
        with self._lock:
            frames = self._acknowledgements.take()
        # The blocking channel would write each frame by itself. Its last call writes them all.
        for frame in frames[:-1]:
            self._channel._impl.basic_ack(*frame)
        if frames:
            self._channel.basic_ack(*frames[-1])

    def close(self) -> None:
        self._closing.set()
        self._thread.join(5)

    def _run(self) -> None:
        try:
            if self._if_unattended and self._closing.wait(_DEPARTURE):
                return
            # When its consumer timeout expires, RabbitMQ 4.3 gives only the oldest messages to the next
            # consumer, which then overtakes the others.
            arguments = {"x-consumer-timeout": _NO_TIMEOUT} if self._queue.prefetch > 1 else {}
            if not self._connect_and_consume(arguments):
                self._connect_and_consume({})
        except Exception as error:
            if not self._closing.is_set():
                if isinstance(error, LeftError):
                    self._status._set(SUBSCRIPTION, "starting", LEFT)
                else:
                    self._status._set(SUBSCRIPTION, "broker", describe(error))
                self._receive(error)

    def _connect_and_consume(self, arguments: dict[str, Any]) -> bool:
        connection = self._queue.connect()
        try:
            return self._consume(connection, arguments)
        finally:
            _disconnect(connection)

    def _consume(self, connection: pika.BlockingConnection, arguments: dict[str, Any]) -> bool:
        """Returns false if the broker refuses the arguments, as RabbitMQ 4.3 does for a classic queue."""
        deadline, partitions = _start_deadline(connection), self._queue.partitions
        if self._if_unattended and partitions.count_consumers(connection) != 0:
            raise LeftError(LEFT)
        partitions.check(connection)
        self._channel = channel = connection.channel()
        _keep_undecodable_messages(channel._impl)
        channel.basic_qos(prefetch_count=self._queue.prefetch)
        try:
            for name, priority in partitions.subscriptions.items():
                channel.basic_consume(name, self._on_message, arguments=arguments | priority)
        except ChannelClosedByBroker as error:
            if arguments and error.reply_code == PRECONDITION_FAILED:
                return False
            if error.reply_code == NOT_FOUND:
                partitions.explain_missing(connection)
            raise
        connection._impl.ioloop.remove_timeout(deadline)
        self._status._clear(SUBSCRIPTION)
        while not self._closing.is_set():
            if (remaining := self._acknowledgements.due - time.monotonic()) <= 0:
                self._send()
            self._read(connection, max(0, min(remaining, LONGEST_WAIT)))
            if not channel.is_open or len(channel.consumer_tags) < len(partitions.subscriptions):
                raise ConnectionError("RabbitMQ closed the channel or cancelled the consumer")
            self._check(partial(self._count_consumers, connection))
        self._send()
        # The answer shows that the broker has read the acknowledgements before the connection is dropped.
        _start_deadline(connection, 2)
        channel.basic_qos(prefetch_count=self._queue.prefetch)
        return True

    def _on_message(self, _: object, method: Any, properties: BasicProperties, body: bytes) -> None:
        message = Message(
            _text(properties.message_id),
            body,
            _text(properties.type),
            dict(properties.headers or {}),
            method.redelivered,
            method.exchange,
            method.routing_key,
            **{name: getattr(properties, name) for name in stored_properties.OPTIONAL},
        )
        self._arrived.append(Job(with_original_route(message), Delivery(method, properties)))

    def _read(self, connection: pika.BlockingConnection, seconds: float) -> None:
        """Passes on all that has arrived at once, so that a worker wakes once and finds a whole batch."""
        connection.process_data_events(time_limit=seconds)
        if jobs := self._arrived:
            self._arrived = []
            with self._lock:
                for job in jobs:
                    method = job.delivery.method
                    self._acknowledgements.deliver(method.delivery_tag, method.consumer_tag)
            self._receive(jobs)

    def _count_consumers(self, connection: pika.BlockingConnection, with_another: bool) -> int | None:
        deadline = _start_deadline(connection)
        count = self._queue.partitions.count_consumers(connection, with_another)
        connection._impl.ioloop.remove_timeout(deadline)
        self._read(connection, 0)  # The messages of a consumer that has just left may have arrived.
        return count


def _keep_undecodable_messages(channel: Any) -> None:
    """Delivers a message with a very deep header without its properties, because pika would discard it."""
    deliver = channel._on_deliver

    def deliver_anyway(method: object, header: Any, body: bytes) -> None:
        header.decode_error = None
        deliver(method, header, body)

    channel._on_deliver = deliver_anyway


def _start_deadline(connection: pika.BlockingConnection, seconds: float = _DEADLINE) -> Any:
    """Drops the connection unless the returned timer is removed in time."""
    inner = connection._impl
    error = AMQPError(f"RabbitMQ has not answered within {seconds} seconds")
    return inner.ioloop.call_later(seconds, lambda: inner._terminate_stream(error))


def _disconnect(connection: pika.BlockingConnection) -> None:
    """Drops the connection. pika's close() first cancels the consumer, which can reorder a quorum queue."""
    if connection.is_open:
        with suppress(AMQPError):
            connection._impl._terminate_stream(AMQPError("the consumer has stopped"))
            connection.sleep(1)  # Raises as soon as the socket is closed.


def _text(value: object) -> str:
    """pika returns None for a missing property, and bytes for one that is not UTF-8."""
    return value if isinstance(value, str) else ""
