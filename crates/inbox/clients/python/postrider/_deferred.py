"""Stores, takes and settles deferred messages. The rules are in inbox_deferred.sql."""

import json
import logging
import time
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any

from . import _properties, _sql
from ._model import Inbox, Message, PoisonError, describe_failure, is_text
from ._observer import Observer
from ._retry import log, log_message
from ._scheduler import Deferral, Job, Taken

_DEFER = (
    "select postrider.inbox_defer(%s, %s, decode(%s, 'base64'), decode(%s, 'base64'),"
    " make_interval(secs => %s), %s, %s, %s, %s, %s, %s)"
)
_TAKE = (
    "select json_build_array(verdict, bookmark, message_id, encode(properties, 'base64'),"
    " encode(body, 'base64'), number, attempt, source, aggregate, seq)::text"
    " from postrider.inbox_take(%s, %s, %s, %s)"
)
_SETTLE = "select postrider.inbox_settle(%s, %s, make_interval(secs => %s), %s, %s)"

_FULL = (
    "the deferred messages have reached their limit, so no delivery is handled:"
    " see `postrider inbox list`, or raise the limit in postrider.inbox_limit"
)

#: `timedelta.max` would overflow an interval.
_LONGEST = timedelta(days=365_000)


class Deferred:
    """The deferred messages of one consumer and queue. `call` runs a statement in its own transaction."""

    def __init__(
        self,
        inbox: Inbox,
        queue: str,
        retry_for: timedelta,
        call: Callable[[_sql.Statement], Awaitable[Any]],
        observer: Observer,
    ) -> None:
        if not isinstance(retry_for, timedelta):
            raise TypeError(f"retry_for must be a timedelta, got {type(retry_for).__qualname__}")
        if retry_for <= timedelta(0):
            raise ValueError("retry_for must be positive")
        if not is_text(queue) or len(queue.encode()) > 255:
            raise ValueError("queue must be a text of at most 255 bytes")
        self._inbox = inbox
        self._queue = queue
        self._seconds = min(retry_for, _LONGEST).total_seconds()
        self._call = call
        self._observer = observer
        self._bookmark: str | None = None
        self._next_warning = 0.0

    async def store(self, job: Job, deferral: Deferral) -> None:
        """Leaves the job with an outcome, or with the time of its next try if the limit has been reached."""
        inbox, message = self._inbox, job.message
        properties = _properties.encode(message, getattr(job.delivery, "properties", None))
        content = [b64encode(message.body).decode(), b64encode(properties).decode()]
        message_id = message.id if message.id and is_text(message.id) else None
        aggregate, seq = _sql.aggregate_text(message), None
        with suppress(PoisonError):
            seq = _sql.sequence(inbox, message)[1]

        def statement(error: str | None, message_id: str | None, aggregate: str | None) -> _sql.Statement:
            failure = [self._seconds, deferral.reason, error]
            place = [self._queue, inbox.source, aggregate, seq]
            return _DEFER, [inbox.consumer, message_id, *content, *failure, *place]

        result = await self._call_first_representable(
            statement(deferral.error, message_id, aggregate),
            statement(_ascii(deferral.error), message_id, aggregate),
            statement(_ascii(deferral.error), None, None),
        )
        job.noted, job.full = False, result == "full"
        if job.full:
            job.due = time.monotonic() + 1
            self._observer.status._set(job, "full", _FULL)
            # A consumer at its limit reaches it again with almost every message.
            if time.monotonic() >= self._next_warning:
                log.warning(_FULL)
            self._next_warning = time.monotonic() + 60
            return
        self._observer.status._clear(job)
        if result in ("duplicate", "stale"):
            job.outcome = result
        else:
            job.outcome = "deferred"
            self._observer.count("deferred")
        self._report(job, deferral, result)

    async def take(self, alone: bool) -> Job | str:
        """Returns a retry, or another verdict of `inbox_take`."""
        answer = await self._call((_TAKE, [self._inbox.consumer, self._queue, alone, self._bookmark]))
        verdict, self._bookmark, message_id, properties, body, *taken = json.loads(answer)
        if verdict != "retry":
            return str(verdict)
        job = Job(Message(message_id, b64decode(body)), taken=Taken(*taken))
        try:
            job.message = _properties.decode(message_id, b64decode(properties), job.message.body)
        except Exception as error:
            text = f"the stored properties cannot be read: {describe_failure(error)}"
            job.deferral = Deferral("poison", text)
        return job

    async def settle(self, job: Job, taken: Taken) -> None:
        """Ends a retry, whether it has succeeded, has failed or is being given up."""
        deferral = job.deferral or Deferral()
        reason = None if deferral.reason == "mismatch" else deferral.reason
        result = await self._call_first_representable(
            *(
                (_SETTLE, [taken.number, taken.attempt, self._seconds, reason, error])
                for error in (deferral.error, _ascii(deferral.error))
            )
        )
        if job.deferral:
            self._report(job, deferral, "duplicate" if result == "handled" else result)

    async def _call_first_representable(self, *statements: _sql.Statement) -> Any:
        """Moves on to the next statement if the database's encoding lacks a character."""
        for statement in statements[:-1]:
            try:
                return await self._call(statement)
            except Exception as error:
                if not _sql.is_unrepresentable(error):
                    raise
        return await self._call(statements[-1])

    def _report(self, job: Job, deferral: Deferral, result: str) -> None:
        outcome = result
        if result == "stopped":
            self._observer.count("stopped")
            text = "stopped until an operator decides, see `postrider inbox list`: %s"
            log_message(logging.ERROR, job.message, text, deferral.error or "its stored copy has stopped")
        elif result == "retrying" and deferral.reason in ("failed", "early"):
            outcome = "retry"
        elif result in ("retrying", "blocked"):
            outcome = "deferred"
        self._observer.report(job.message, outcome, job.seconds)


def _ascii(text: str | None) -> str | None:
    return text and text.encode("ascii", "backslashreplace").decode()
