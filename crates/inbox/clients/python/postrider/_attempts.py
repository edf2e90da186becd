"""Runs handlers in inbox transactions, and decides what becomes of each message.

The code is asynchronous so that both APIs share it. With a blocking database it never suspends.
"""

import asyncio
import os
import random
import time
from collections.abc import Awaitable, Callable
from datetime import datetime, timezone
from typing import Any
from uuid import uuid4

from . import _sql, _tracing
from ._database import AsyncDatabase, AsyncTransaction
from ._model import EarlyError, Inbox, Limits, Message, OnOutcome, PoisonError, RejectedError, describe
from ._retry import backoff, log
from ._scheduler import Job

#: The seconds between heartbeats. postrider.inbox_heartbeat allows 20.
HEARTBEAT = 3

_ENDED = "the handler committed or rolled back, and may have written outside the transaction"

AnyHandler = Callable[[Message, Any], Awaitable[object]]


class _RollbackError(Exception):
    """Leaves a transaction without a commit."""


class Attempts:
    """Safe for concurrent use, as long as each job has one caller at a time."""

    def __init__(
        self, inbox: Inbox, database: AsyncDatabase, limits: Limits, on_outcome: OnOutcome | None
    ) -> None:
        self._inbox = inbox
        self._database = database
        self._limits = limits
        self._on_outcome = on_outcome
        self._seed = random.SystemRandom().getrandbits(31)
        self._warned: set[str] = set()
        #: Whether other handlers may be running in this process.
        self.concurrent = False
        self.is_stopping: Callable[[], bool] = lambda: False
        #: When each running attempt began. The processor maintains this and sends the heartbeats.
        self.running: dict[Job, float] = {}

    async def check(self) -> None:
        """Raises unless the database accepts a claim. The trial claim is rolled back."""
        try:
            async with self._database.transaction() as transaction:
                trial = _sql.claim_row(self._inbox, Message(str(uuid4()), b""))
                await transaction.fetch(*_sql.claim(self._inbox, [trial]), self._setup())
                raise _RollbackError
        except _RollbackError:
            pass

    async def run(self, jobs: list[Job], handler: AnyHandler) -> None:
        """Makes one attempt. Afterwards each job has an outcome, a rejection, or the time of its next try."""
        first = jobs[0]
        started = time.monotonic()
        rows = []
        for job in jobs:
            try:
                rows.append(_sql.claim_row(self._inbox, job.message))
            except PoisonError as error:
                job.rejection = error
                return self._report(job, 0)
        failed = None
        try:
            if not first.message.redelivered or first.noted or await self._note_start(first):
                failed = await self._handle(jobs, rows, handler)
            first.outages = 0
        except Exception as error:
            if len(jobs) == 1:
                self._after_error(first, error)
        seconds = (time.monotonic() - started) / len(jobs)
        for job in jobs:
            if job.outcome or job.rejection or job is failed:
                self._report(job, seconds)

    async def abandon(self, jobs: list[Job]) -> None:
        """Keeps a shutdown from being counted as a crash."""
        try:
            for job in jobs:
                await self._cancel_note(job)
        except Exception as error:
            log.warning("the shutdown may count as an attempt: %s", describe(error))

    def is_slow(self) -> bool:
        return any(time.monotonic() - since > 1 for since in list(self.running.values()))

    async def heartbeat(self) -> None:
        """Shows that this process is alive, and ends the sessions of a frozen one that blocks it."""
        try:
            if ended := await self._call(_sql.heartbeat(self._process())):
                log.warning("terminated %d database sessions of a frozen consumer", ended)
        except Exception as error:
            if not self._is_missing("inbox_heartbeat", error):
                log.warning("cannot check for frozen consumers: %s", describe(error))

    async def _handle(self, jobs: list[Job], rows: list[object], handler: AnyHandler) -> Job | None:
        """Claims, handles and commits. Returns the job whose failure was counted, if any."""
        current: Job | None = None
        failure: BaseException | None = None
        state = ""
        try:
            async with self._database.transaction() as transaction:
                claimed = await transaction.fetch(*_sql.claim(self._inbox, rows), self._setup() + _sql.GUARD)
                verdicts = claimed.split()
                work = [
                    job for job, verdict in zip(jobs, verdicts, strict=True) if _sql.should_process(verdict)
                ]
                if not work:
                    await transaction.fetch(_sql.RELEASE_GUARD, ())
                for current in work:
                    try:
                        with _tracing.span(self._inbox.consumer, current.message):
                            async with transaction.for_handler() as argument:
                                await handler(current.message, argument)
                        last = current is work[-1]
                        await transaction.fetch(_sql.RELEASE_GUARD if last else _sql.CHECK_GUARD, ())
                    except (Exception, asyncio.CancelledError) as error:
                        if _is_shutdown(error):
                            raise asyncio.CancelledError from error
                        failure, state = error, await _examine(transaction)
                        raise _RollbackError from None
        except Exception as error:
            if current is None:
                if isinstance(error, RejectedError):
                    await self._cancel_note(jobs[0])
                raise
            if failure is None:  # The commit failed.
                failure, state = error, "lost" if _sql.is_connection_error(error) else "open"
                if len(jobs) > 1:
                    return None
        if current is None or failure is None:
            for job, verdict in zip(jobs, verdicts, strict=True):
                if verdict == "stale":
                    await self._cancel_note(job)
                job.outcome, job.noted = verdict, False
            return None
        if state != "ended" and self.is_stopping():
            return None  # A handler can give up because the loop is stopping.
        if state == "lost" and not current.lost:
            # This is probably an outage. The handler is blamed if it recurs while the database works.
            log.warning(
                "%s: lost the database connection, retrying: %s", current.message.id, describe(failure)
            )
            current.lost, current.due = True, time.monotonic() + backoff(1, 5)
            return None
        if state == "ended":
            # Another attempt could repeat what the handler wrote outside the transaction.
            cause, failure = failure, PoisonError(f"{_ENDED}: {describe(failure)}")
            failure.__cause__ = cause
        await self._record(current, failure)
        return current

    async def _record(self, job: Job, failure: BaseException) -> None:
        text = describe(failure)
        if isinstance(failure, PoisonError):
            # The message must not be handled again, even if an outage keeps the failure from being counted.
            job.rejection = PoisonError(text, 1)
            job.rejection.__cause__ = failure
        counted = await self._call(_sql.record_failure(self._inbox, job.message, text))
        job.noted = False
        if not counted:  # Another copy was completed in the meantime.
            job.outcome = None if job.rejection else "duplicate"
            return
        attempts, since = map(int, counted.split())
        if job.rejection or attempts >= self._limits.attempts:
            job.rejection = job.rejection or RejectedError(text)
            job.rejection.attempts, job.rejection.first_failed_at = attempts, _time(since)
            job.rejection.__cause__ = failure
        else:
            log.warning("%s: failure %d: %s", job.message.id, attempts, text, exc_info=failure)
            job.due = time.monotonic() + backoff(attempts, 30)

    def _after_error(self, job: Job, error: Exception) -> None:
        """Deals with an error that did not come from the handler."""
        now = time.monotonic()
        if isinstance(error, EarlyError):
            job.early_since, job.due = job.early_since or now, now + 0.1
            if now - job.early_since >= self._limits.early_wait:
                job.rejection = error
        elif isinstance(error, RejectedError):
            job.rejection = error
        elif _sql.is_about_the_message(error):
            job.rejection = PoisonError(describe(error), 1)
        else:
            log.warning("cannot use the database, retrying: %s", describe(error))
            job.lost, job.outages = False, job.outages + 1
            job.due = now + backoff(job.outages, 5)

    async def _note_start(self, job: Job) -> bool:
        """Makes the attempt count even if the process dies. Returns whether the handler may run now."""
        alone = job.alone or not self.concurrent
        try:
            answer = await self._call(_sql.start_attempt(self._inbox, job.message, self._limits, alone))
        except Exception as error:
            if self._is_missing("inbox_start_attempt", error):
                return True
            raise
        verdict, *details = str(answer).split(" ", 3)
        if verdict == "exhausted":
            job.rejection = RejectedError(details[2], int(details[0]), _time(int(details[1])))
        job.alone, job.noted = job.alone or verdict == "alone", verdict == "start"
        return job.noted

    async def _cancel_note(self, job: Job) -> None:
        if job.noted:
            await self._call(_sql.cancel_attempt(self._inbox, job.message))
            job.noted = False

    async def _call(self, statement: _sql.Statement) -> Any:
        async with self._database.transaction() as transaction:
            return await transaction.fetch(*statement, self._setup())

    def _setup(self) -> list[str]:
        return _sql.setup(self._limits, self._process())

    def _process(self) -> int:
        """The pid tells apart processes that were forked after the processor was created."""
        return self._seed ^ os.getpid()

    def _is_missing(self, function: str, error: Exception) -> bool:
        """Recognises the inbox of an earlier release, and warns once."""
        if _sql.sqlstate(error) != "42883":
            return False
        if function not in self._warned:
            self._warned.add(function)
            log.warning("postrider.%s is missing: run `postrider init --inbox`", function)
        return True

    def _report(self, job: Job, seconds: float) -> None:
        if job.rejection:
            job.alone, job.due = False, 0
        if self._on_outcome:
            try:
                outcome = job.outcome or (job.rejection.reason if job.rejection else "retry")
                self._on_outcome(job.message, outcome, seconds)
            except Exception:
                log.exception("on_outcome failed")


async def _examine(transaction: AsyncTransaction) -> str:
    """Whether the library's transaction is still "open", was "ended" by the handler, or was "lost"."""
    try:
        await transaction.fetch(_sql.EXAMINE, ())
    except Exception as error:
        return "ended" if _sql.sqlstate(error) in ("25P01", "3B001") else "lost"
    return "open"


def _is_shutdown(error: BaseException) -> bool:
    """A handler can wrap the cancellation of its task, or raise that of another task as its own failure."""
    try:
        cancelling = getattr(asyncio.current_task(), "cancelling", None)  # New in Python 3.11.
    except RuntimeError:
        return False
    return bool(cancelling()) if cancelling else isinstance(error, asyncio.CancelledError)


def _time(epoch: int) -> datetime:
    return datetime.fromtimestamp(epoch, timezone.utc)
