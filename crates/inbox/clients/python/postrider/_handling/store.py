"""What a consumer writes about a message outside the handler's transaction."""

from abc import ABC, abstractmethod
from datetime import datetime, timezone
from typing import ClassVar
from uuid import uuid4

from .._database import errors, sql
from .._model import Inbox, Message, is_text
from .._watchdog.calls import Calls
from .job import Job
from .result import Result


class Store(ABC):
    #: Whether a claim must stay behind the deferred messages of its aggregate.
    in_order: ClassVar[bool]

    def __init__(self, inbox: Inbox, calls: Calls) -> None:
        self._inbox = inbox
        self._calls = calls

    @abstractmethod
    async def save(self, job: Job) -> Result:
        """Performs the step "store", which also removes the note of the attempt."""

    @abstractmethod
    async def _start(self, job: Job, claim: sql.Claim, alone: bool) -> str:
        """Returns the verdict on a redelivery and its details, separated by spaces."""

    async def note_start(self, job: Job, claim: sql.Claim, alone: bool) -> Result | None:
        """Makes the attempt count even if the process dies. Returns a result if the handler must not run."""
        await self.set_baseline(job)
        match (await self._start(job, claim, alone)).split(" ", 3):
            case ["defer", *_]:
                return Result("behind")
            case ["alone", *_]:
                return Result("suspect")
            case ["exhausted", attempts, since, text]:
                return Result("crashed", text, None, int(attempts), _time(since))
            case ["start", *_]:
                job.noted = True
        return None

    async def cancel_note(self, job: Job) -> None:
        if job.noted:
            await self._calls.call(sql.cancel_attempt(self._inbox, job.message))
            job.noted = False

    async def probe(self) -> None:
        """Raises unless the inbox is usable. Unlike a trial claim, this writes nothing."""
        await self._calls.call(sql.cancel_attempt(self._inbox, Message(str(uuid4()), b"")))

    async def set_baseline(self, job: Job) -> None:
        """Keeps the next number from becoming the aggregate's baseline, which would make this one stale."""
        aggregate, seq = job.sequence or (None, None)
        if seq is None or job.has_baseline or self._inbox.start_at_one:
            return
        ids = (job.message.id if is_text(job.message.id) else None, None)
        try:
            statements = [sql.set_baseline(self._inbox, it, aggregate, seq) for it in ids]
            await self._calls.call(*statements, is_impatient=True)
        except Exception as error:
            if not errors.is_unrepresentable(error):
                raise
        job.has_baseline = True


class Failures(Store):
    """The store without `retry_for`. It counts failures in the inbox, and the broker keeps the message."""

    in_order = False

    async def save(self, job: Job) -> Result:
        await self.set_baseline(job)
        texts = (job.step.cause.text, as_ascii(job.step.cause.text))
        statements = [sql.record_failure(self._inbox, job.message, text) for text in texts]
        try:
            counted = await self._calls.call(*statements, is_impatient=True, needs_proof=True)
        except Exception as error:
            if not errors.is_about_the_message(error):
                raise
            return Result("invalid", errors.explain(error), attempts=1)
        job.noted = False
        if not counted:
            return Result("handled", attempts=1)
        attempts, since = counted.split()
        return Result("counted", attempts=int(attempts), first_failed_at=_time(since))

    async def _start(self, job: Job, claim: sql.Claim, alone: bool) -> str:
        statement = sql.start_attempt(self._inbox, job.message, self._calls.limits, alone)
        return str(await self._calls.call(statement, is_impatient=True))


def as_ascii(text: str) -> str:
    return text.encode("ascii", "backslashreplace").decode()


def _time(epoch: str) -> datetime:
    return datetime.fromtimestamp(int(epoch), timezone.utc)
