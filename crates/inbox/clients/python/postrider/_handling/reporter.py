"""Shows what a consumer does: in its log, status, metrics, spans and outcome callback."""

import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from logging import DEBUG, ERROR, WARNING

from .._database import errors, sql
from .._model import Message, OnOutcome, asks_to_exit
from .._redaction import redacted
from .._telemetry import tracing
from .._telemetry.log import log
from .._telemetry.metrics import HandlerCall, Metrics, metrics_of
from .._telemetry.status import Status
from .job import Job

_RESULT_COUNTERS = {"early": "early", "mismatch": "mismatches"}
_OUTCOME_COUNTERS = {
    "process": "handled",
    "duplicate": "duplicates",
    "stale": "stale",
    "retry": "retries",
    "stopped": "stopped",
}

_NOTHING = nullcontext()

_FULL = (
    "the deferred messages have reached their limit, so no delivery is handled:"
    " see `postrider inbox list`, or raise the limit in postrider.inbox_limit"
)


class Reporter:
    def __init__(self, consumer: str, queue: str, on_outcome: OnOutcome | None) -> None:
        self.status = Status()
        self._consumer = consumer
        self._queue = queue
        self._on_outcome = on_outcome
        self._metrics = metrics_of(consumer, queue)
        self._full_logged_until = 0.0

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

    def measuring(self) -> AbstractContextManager[None]:
        """Surrounds one call of a handler, as does `span`."""
        return HandlerCall(self._metrics) if self._metrics else _NOTHING

    def span(self, message: Message) -> AbstractContextManager[None]:
        return tracing.span(self._consumer, self._queue, message) if tracing.is_wanted(message) else _NOTHING

    def database_works(self) -> None:
        self.status._clear(self)

    def report(self, job: Job) -> None:
        """Reports the job's last result, and the step that the policy has chosen."""
        self._update_status(job)
        if self._metrics:
            self._update_metrics(self._metrics, job)
        self._log(job)
        if job.step.outcome and self._on_outcome:
            try:
                self._on_outcome(job.message, job.step.outcome, job.seconds)
            except BaseException as error:
                if asks_to_exit(error):
                    raise
                log.error("on_outcome failed", exc_info=redacted(error))

    def _update_status(self, job: Job) -> None:
        # Any job can show that an outage has ended. The limit lasts until its own job continues.
        problem = job.step.problem
        if problem == "database":
            self.status._set(self, problem, job.result.text)
            return
        if problem:
            self.status._set(job, problem, _FULL)
        else:
            self.status._clear(job)
        self.database_works()

    def _update_metrics(self, metrics: Metrics, job: Job) -> None:
        kind = job.result.kind
        if name := _RESULT_COUNTERS.get(kind):
            metrics.add(name)
        if name := _OUTCOME_COUNTERS.get(job.step.outcome or ""):
            metrics.add(name)
        if kind in ("retrying", "blocked", "stopped") and not job.taken:
            metrics.add("deferred")
        if kind in ("failed", "poison") and errors.sqlstate(job.result.error) == "23505":
            metrics.add("unique_violations")

    def _log(self, job: Job) -> None:
        """A failure is logged when it has been stored, together with what has become of the message."""
        message, result, cause = job.message, job.result, job.step.cause
        match result.kind:
            case "failed" | "timed_out" | "conflict" | "lost" if job.step.outcome == "retry":
                text = "failure %d: %s"
                _log_message(WARNING, message, text, job.history.failures, cause.text, error=cause.error)
            case "worn":
                _log_message(WARNING, message, "storing it, because it nears the broker's delivery limit")
            case "process" | "duplicate":
                _log_message(DEBUG, message, result.kind)
            case "stale":
                text = "stale, so it was not handled: the aggregate has already passed number %s"
                _log_message(WARNING, message, text, message.headers.get("aggregate_seq"))
            case "conflict":
                _log_message(DEBUG, message, "conflict: %s", result.text)
            case "lost":
                text = "lost the database connection: %s"
                _log_message(WARNING, message, text, result.text, error=result.error)
            case "outage":
                _log_message(WARNING, message, "cannot use the database, retrying: %s", result.text)
            case "locked" | "contended":
                _log_message(WARNING, message, "waiting for a lock: %s", result.text)
            case "crowded":
                _log_message(WARNING, message, "waiting for a database connection: %s", result.text)
            case "retrying" | "blocked" if cause.text:
                _log_message(WARNING, message, "%s, deferred: %s", cause.kind, cause.text, error=cause.error)
            case "retrying" | "blocked":
                _log_message(DEBUG, message, "deferred")
            case "stopped":
                text = "stopped until an operator decides, see `postrider inbox list`: %s"
                _log_message(
                    ERROR, message, text, cause.text or "that command shows the reason", error=cause.error
                )
            case "full":
                # A consumer at its limit reaches it again with almost every message.
                if time.monotonic() >= self._full_logged_until:
                    _log_message(ERROR, message, _FULL)
                self._full_logged_until = time.monotonic() + 60


def _log_message(
    level: int, message: Message, text: str, *arguments: object, error: BaseException | None = None
) -> None:
    """Logs a line that names the message and its aggregate, with the stack of `error`."""
    if log.isEnabledFor(level):
        aggregate = sql.aggregate_text(message)
        suffix = "" if aggregate is None else f" (aggregate {aggregate})"
        shown = None if error is None else redacted(error)
        log.log(level, f"%s: {text}%s", message.id, *arguments, suffix, exc_info=shown, stacklevel=2)
