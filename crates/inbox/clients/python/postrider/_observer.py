"""Shows what a consumer does: in its log, status, metrics, spans and outcome callback."""

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

from . import _tracing
from ._cause import caused_by
from ._metrics import metrics_of
from ._model import Message, OnOutcome
from ._retry import log, log_message
from ._status import Status

_COUNTERS = {"process": "handled", "duplicate": "duplicates", "stale": "stale", "retry": "retries"}


class Observer:
    def __init__(self, consumer: str, queue: str, on_outcome: OnOutcome | None) -> None:
        self.status = Status()
        self._consumer = consumer
        self._queue = queue
        self._on_outcome = on_outcome
        self._metrics = metrics_of(consumer, queue)

    @contextmanager
    def consuming(self, status: Status | None) -> Iterator[None]:
        """Surrounds a consumer loop."""
        if status is not None:
            status._reset()
            self.status = status
        if self._metrics:
            self._metrics.watch(self.status)
        try:
            yield
        finally:
            self.status._set(self, "stopped", "the consumer has stopped")

    @contextmanager
    def handling(self, message: Message) -> Iterator[None]:
        """Surrounds one call of a handler."""
        span = _tracing.span(self._consumer, self._queue, message) if _tracing.INSTALLED else nullcontext()
        started = time.monotonic()
        self.count("in_progress")
        try:
            with span, caused_by(message):
                yield
        finally:
            if self._metrics:
                self._metrics.add("in_progress", -1)
                self._metrics.time_handler(time.monotonic() - started)

    def count(self, name: str) -> None:
        if self._metrics:
            self._metrics.add(name)

    def report(self, message: Message, outcome: str, seconds: float) -> None:
        """Reports how one attempt has ended."""
        if outcome in _COUNTERS:
            self.count(_COUNTERS[outcome])
        if outcome == "stale":
            text = "stale, so it was not handled: the aggregate has already passed number %s"
            log_message(logging.WARNING, message, text, message.headers.get("aggregate_seq"))
        elif outcome in ("process", "duplicate", "deferred"):
            log_message(logging.DEBUG, message, outcome)
        if self._on_outcome:
            try:
                self._on_outcome(message, outcome, seconds)
            except Exception:
                log.exception("on_outcome failed")
