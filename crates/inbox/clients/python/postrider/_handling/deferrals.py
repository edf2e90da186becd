"""Stores, takes and settles deferred messages. The rules are in inbox_deferred.sql."""

import json
from base64 import b64decode, b64encode
from datetime import timedelta

from .._database import sql
from .._deadlines.calls import Calls
from .._model import Inbox, Message, is_text
from .._redaction import describe_failure
from .._route import with_original_route
from . import properties as stored_properties
from .job import Job, Taken
from .result import Result

_DEFER = (
    "select postrider.inbox_defer(%s, %s, decode(%s, 'base64'), decode(%s, 'base64'),"
    " make_interval(secs => %s), %s, %s, %s, %s, %s, %s) from set_config('postrider.may_hold', 'on', true)"
)
_TAKE = sql.Inline(
    "select json_build_array(verdict, bookmark, message_id, encode(properties, 'base64'),"
    " encode(body, 'base64'), number, attempt, source, aggregate, seq)::text"
    " from postrider.inbox_take(%s, %s, %s, %s)"
    # An older inbox cannot claim the retry. The server resolves this name first, so no attempt is counted.
    " where 'postrider.inbox_claim_guarded'::regproc is not null"
)
_SETTLE = (
    "select postrider.inbox_settle(%s, %s, make_interval(secs => %s), %s, %s)"
    " from set_config('postrider.serial', %s, true)"
)

_DEFAULT_RETRY_FOR = timedelta(days=3)
#: `timedelta.max` would overflow an interval.
_LONGEST = timedelta(days=365_000)


class Deferrals:
    """The deferred messages of one consumer and queue."""

    def __init__(self, inbox: Inbox, calls: Calls, queue: str, retry_for: timedelta | None) -> None:
        retry_for = _DEFAULT_RETRY_FOR if retry_for is None else retry_for
        if not isinstance(retry_for, timedelta):
            raise TypeError(f"retry_for must be a timedelta, got {type(retry_for).__qualname__}")
        if retry_for <= timedelta(0):
            raise ValueError("retry_for must be positive")
        if not is_text(queue) or len(queue.encode()) > 255:
            raise ValueError("queue must be a text of at most 255 bytes")
        self._inbox = inbox
        self._calls = calls
        self._queue = queue
        self._seconds = min(retry_for, _LONGEST).total_seconds()
        self._bookmark: str | None = None
        #: Whether retries exclude deliveries, so that failing ones must leave time for those.
        self.is_serial = True

    async def take(self, alone: bool) -> Job | str:
        """Returns a retry, or another verdict of `inbox_take`."""
        answer = await self._calls.call((_TAKE, [self._inbox.consumer, self._queue, alone, self._bookmark]))
        verdict, self._bookmark, message_id, properties, body, *details = json.loads(answer)
        if verdict != "retry":
            return str(verdict)
        taken = Taken(*details)
        try:
            message = stored_properties.decode(message_id, b64decode(properties), b64decode(body))
            return Job(with_original_route(message), taken=taken)
        except Exception as error:
            defect = f"the stored properties cannot be read: {describe_failure(error)}"
            return Job(Message(message_id, b64decode(body)), taken=taken._replace(defect=defect))

    async def save(self, job: Job) -> Result:
        """Performs the step "store", which also removes the note of the attempt."""
        statements = self._settle(job, job.taken) if job.taken else self._defer(job)
        # The message of a retry stays in the database if this transaction is lost.
        state = await self._calls.call(*statements, needs_proof=not job.taken)
        job.noted = False
        return Result(state)

    def _defer(self, job: Job) -> list[sql.Statement]:
        """The statement that stores a delivery, and alternatives with less text."""
        inbox, message, text = self._inbox, job.message, job.step.cause.text
        properties = stored_properties.encode(message, getattr(job.delivery, "properties", None))
        content = [b64encode(message.body).decode(), b64encode(properties).decode()]
        message_id = message.id if message.id and is_text(message.id) else None
        aggregate, seq = sql.aggregate_text(message), job.sequence[1] if job.sequence else None

        def statement(error: str, message_id: str | None, aggregate: str | None) -> sql.Statement:
            failure = [self._seconds, job.step.reason, error or None]
            place = [self._queue, inbox.source, aggregate, seq]
            return _DEFER, [inbox.consumer, message_id, *content, *failure, *place]

        return [
            statement(text, message_id, aggregate),
            statement(_as_ascii(text), message_id, aggregate),
            statement(_as_ascii(text), None, None),
        ]

    def _settle(self, job: Job, taken: Taken) -> list[sql.Statement]:
        """The statement that ends a retry, and an alternative in ASCII."""
        query = _SETTLE if job.step.cause.text else sql.Inline(_SETTLE)
        serial = "on" if self.is_serial else "off"
        return [
            (query, [taken.number, taken.attempt, self._seconds, job.step.reason, error or None, serial])
            for error in (job.step.cause.text, _as_ascii(job.step.cause.text))
        ]


def _as_ascii(text: str) -> str:
    return text.encode("ascii", "backslashreplace").decode()
