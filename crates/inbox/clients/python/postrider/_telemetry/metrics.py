"""Reports a consumer's figures through the OpenTelemetry metrics API, if that is installed.

The counters and gauges are observable instruments. They therefore start at 0 even if the application sets up
its meter provider after the consumer has started.
"""

import threading
import time
from collections.abc import Iterator
from functools import cache, partial
from typing import Any

from .._forks import PerProcess
from .status import Status

try:
    from opentelemetry import metrics

    INSTALLED = True
except ImportError:
    INSTALLED = False

_COUNTERS = {
    "handled": "Messages whose work was committed.",
    "duplicates": "Deliveries of messages that were already handled.",
    "mismatches": "Deliveries of a handled id with different content.",
    "early": "Claims that came before a predecessor.",
    "stale": "Deliveries whose sequence number was already passed.",
    "retries": "Failures that are followed by another attempt.",
    "unique_violations": "Handler failures on a unique constraint, often a duplicate under another id.",
    "deferred": "Messages stored in the database.",
    "stopped": "Times that a deferred message was stopped for an operator.",
}
_GAUGES = {
    "in_progress": "Messages being handled now.",
    "connected": "1 while consuming, 0 while waiting for the broker or the database.",
}
_BUCKETS = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60]

_lock = PerProcess(threading.Lock)
_series: dict[tuple[str, str], Metrics] = {}


class Metrics:
    """The figures of one consumer and queue. All of their loops and processors in a process share them."""

    def __init__(self, consumer: str, queue: str) -> None:
        self.attributes = {"consumer": consumer, "queue": queue}
        #: Those of the loops. A processor has none, and does not report `connected`.
        self.statuses: list[Status] = []
        self._values = dict.fromkeys([*_COUNTERS, "in_progress"], 0)
        self._histogram = _register()

    def add(self, name: str, amount: int = 1) -> None:
        with _lock.get():
            self._values[name] += amount

    def time_handler(self, seconds: float) -> None:
        self._histogram.record(seconds, self.attributes)

    def watch(self, status: Status) -> None:
        with _lock.get():
            self.statuses = [other for other in self.statuses if other.reason != "stopped"] + [status]

    def value(self, name: str) -> int | None:
        if name != "connected":
            return self._values[name]
        connected = any(status.reason in (None, "full", "stuck") for status in self.statuses)
        return int(connected) if self.statuses else None


class HandlerCall:
    """Counts and times the call that it surrounds."""

    def __init__(self, series: Metrics) -> None:
        self._series = series

    def __enter__(self) -> None:
        self._started = time.monotonic()
        self._series.add("in_progress")

    def __exit__(self, *_: object) -> None:
        self._series.add("in_progress", -1)
        self._series.time_handler(time.monotonic() - self._started)


def metrics_of(consumer: str, queue: str) -> Metrics | None:
    if not INSTALLED:
        return None
    with _lock.get():
        if (consumer, queue) not in _series:
            _series[consumer, queue] = Metrics(consumer, queue)
        return _series[consumer, queue]


def _observe(name: str, _: object) -> Iterator[Any]:
    for series in list(_series.values()):
        if (value := series.value(name)) is not None:
            yield metrics.Observation(value, series.attributes)


@cache
def _register() -> Any:
    """Creates the instruments, and returns the histogram."""
    meter = metrics.get_meter("postrider")
    for name, text in _COUNTERS.items():
        meter.create_observable_counter(f"postrider.inbox.{name}", [partial(_observe, name)], "", text)
    for name, text in _GAUGES.items():
        meter.create_observable_gauge(f"postrider.inbox.{name}", [partial(_observe, name)], "", text)
    histogram = ("postrider.inbox.handler", "s", "Handler duration, whether it succeeded or failed.")
    try:
        return meter.create_histogram(*histogram, explicit_bucket_boundaries_advisory=_BUCKETS)
    except TypeError:  # OpenTelemetry before 1.30 takes buckets only from a view.
        return meter.create_histogram(*histogram)
