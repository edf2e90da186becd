"""Runs handlers in inbox transactions, and decides what becomes of each message.

The code is asynchronous so that both APIs share it. With a blocking database it never suspends.
"""

import os
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime, timezone
from typing import Any
from uuid import uuid4

from . import _sql
from ._database import AsyncDatabase, AsyncTransaction
from ._model import EarlyError, Inbox, Limits, Message, OnOutcome, PoisonError, RejectedError, describe
from ._retry import backoff, log
from ._scheduler import Job
from ._transaction import AnyHandler, Progress, RollbackError, State, handle_all

#: The seconds between heartbeats. postrider.inbox_heartbeat allows 20.
HEARTBEAT = 3

#: After this many conflicts a message runs alone, so that it cannot keep losing to the other workers.
_CONFLICTS_BEFORE_ALONE = 5
#: Further conflicts count as failures, so that a handler that always causes one is parked in the end.
_FREE_CONFLICTS = 50
#: For how many seconds batches take turns after one of them had a conflict.
_TURNS = 30
#: The SQLSTATEs that earlier handlers of a batch can cause: two timeouts, and an existing temporary table.
_INTERFERENCE = ("55P03", "57014", "42P07")

_ENDED = "the handler committed or rolled back, and may have written outside the transaction"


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
        #: Whether `postrider.inbox_guard` is missing or cannot be used.
        self._avoid_one_call = False
        #: Whether the inbox is too old for other isolation levels.
        self._read_committed = False
        self._turns_until = 0.0
        #: Whether other handlers may be running in this process.
        self.concurrent = False
        self.is_stopping: Callable[[], bool] = lambda: False
        #: When each running attempt began. The processor maintains this and sends the heartbeats.
        self.running: dict[Job, float] = {}

    async def check(self) -> None:
        """Raises unless the database accepts a claim. The trial claim is rolled back."""

        async def roll_back(_: AsyncTransaction) -> None:
            raise RollbackError

        trial = _sql.claim_arguments(self._inbox, Message(str(uuid4()), b""))
        await self._transact(trial, Progress(), roll_back)

    async def run(self, jobs: list[Job], handler: AnyHandler) -> None:
        """Makes one attempt. A job is left with an outcome, a rejection or the time of its next try.

        Jobs of a batch can also be left unchanged.
        """
        first = jobs[0]
        first.tried = True
        started = time.monotonic()
        failed = None
        try:
            arguments = _sql.claim_arguments(self._inbox, first.message)
            if not first.message.redelivered or first.noted or await self._note_start(first):
                failed = await self._handle(jobs, arguments, handler)
            first.outages = 0
        except Exception as error:
            self._after_error(jobs, error)
        seconds = (time.monotonic() - started) / sum(job.tried for job in jobs)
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

    async def _transact(
        self,
        arguments: Sequence[object],
        progress: Progress,
        work: Callable[[AsyncTransaction], Awaitable[None]],
        take_turn: bool = False,
    ) -> bool:
        """Claims a message in a new transaction and calls `work`. Returns whether it committed."""
        read_committed = self._read_committed
        try:
            async with self._database.transaction() as transaction:
                # Such a driver needs a round trip for each statement of the setup.
                progress.one_call = getattr(transaction, "_single_statements", False) and not (
                    self._avoid_one_call or read_committed or take_turn
                )
                if progress.one_call:
                    source, setup = _sql.guard_call(self._limits, self._process()), []
                else:
                    turn = [_sql.take_turn(self._inbox)] if take_turn else []
                    source, setup = _sql.ANY_ISOLATION, self._setup(read_committed) + turn + _sql.GUARD
                verdict = await transaction.fetch(*_sql.claim(arguments, source), setup)
                _sql.should_process(verdict)
                progress.verdicts.append(verdict)
                await work(transaction)
            return True
        except RollbackError:
            return False
        except Exception as error:
            if progress.verdicts or not self._fall_back(error, progress.one_call, read_committed):
                raise
        return await self._transact(arguments, progress, work, take_turn)

    def _fall_back(self, error: Exception, one_call: bool, read_committed: bool) -> bool:
        """Returns whether a claim that has failed can succeed with another setup, and selects that."""
        code = _sql.sqlstate(error)
        if code == "PR001" and not read_committed:
            self._read_committed = True
            self._warn_once(
                "handlers run in READ COMMITTED instead of the configured isolation level, because the inbox"
                " is too old: run `postrider init --inbox` and restart the consumer"
            )
            return True
        # A function cannot override a role's default_transaction_read_only.
        self._avoid_one_call = one_call and (code == "25006" or self._is_missing("inbox_guard", error))
        return self._avoid_one_call

    async def _handle(self, jobs: list[Job], arguments: Sequence[object], handler: AnyHandler) -> Job | None:
        """Claims, handles and commits. Returns the job whose failure was counted, if any."""
        progress = Progress()

        async def work(transaction: AsyncTransaction) -> None:
            if self.concurrent and self.is_stopping():
                raise RollbackError  # This worker has been waiting for a connection or a lock.
            await handle_all(transaction, self._inbox, jobs, handler, progress, self.is_stopping)

        take_turn = len(jobs) > 1 and time.monotonic() < self._turns_until
        try:
            committed = await self._transact(arguments, progress, work, take_turn)
        except Exception as error:
            if progress.failure is None:
                if progress.verdicts and len(jobs) > 1 and jobs[1].tried:
                    self._split(error)
                    return None
                if isinstance(error, RejectedError):
                    await self._cancel_note(jobs[0])
                if progress.verdicts != ["process"]:
                    raise
                # The commit failed.
                progress.failure = error
                progress.state = "lost" if _sql.is_connection_error(error) else "open"
            committed = False
        if progress.failure is not None:
            return await self._after_failure(
                jobs, len(progress.verdicts) - 1, progress.failure, progress.state
            )
        if committed:
            for job, verdict in zip(jobs, progress.verdicts, strict=False):
                if verdict == "stale":
                    await self._cancel_note(job)
                job.outcome, job.noted = verdict, False
        return None

    async def _after_failure(
        self, jobs: list[Job], index: int, failure: BaseException, state: State
    ) -> Job | None:
        """Decides whether a handler's failure counts as an attempt. Returns its job if it does."""
        job = jobs[index]
        job.error = failure
        if state == "ended":
            # Another attempt could repeat what the handler wrote outside the transaction.
            cause, failure = failure, PoisonError(f"{_ENDED}: {describe(failure)}")
            failure.__cause__ = cause
        elif self.is_stopping():
            return None  # A handler can give up because the loop is stopping.
        elif state == "lost" and not job.lost:
            # This is probably an outage. The handler is blamed if it recurs while the database works.
            log.warning("%s: lost the database connection, retrying: %s", job.message.id, describe(failure))
            job.lost, job.due = True, time.monotonic() + backoff(1, 5)
            return None
        elif not isinstance(failure, PoisonError):
            if _sql.is_conflict(failure) and job.conflicts < _FREE_CONFLICTS:
                self._after_conflict(jobs, job, failure)
                return None
            if index > 0 and _sql.sqlstate(failure) in _INTERFERENCE:
                self._split(failure)
                return None
        await self._record(job, failure)
        return job

    def _after_conflict(self, jobs: list[Job], job: Job, error: BaseException) -> None:
        log.debug("%s: conflict, retrying: %s", job.message.id, describe(error))
        job.conflicts += 1
        job.alone = job.alone or job.conflicts >= _CONFLICTS_BEFORE_ALONE
        job.due = time.monotonic() + backoff(job.conflicts, 5) / 10
        if len(jobs) > 1:
            self._split(error)

    def _split(self, error: BaseException) -> None:
        """Deals with an error of a batch that costs no attempt. The jobs that it reached are now `tried`."""
        log.warning("a batch failed, so its messages are handled singly: %s", describe(error))
        if _sql.is_conflict(error):
            # Concurrent batches that update the same rows would deadlock again and again.
            self._turns_until = time.monotonic() + _TURNS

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

    def _after_error(self, jobs: list[Job], error: Exception) -> None:
        """Deals with an error that did not come from the handler."""
        job, now = jobs[0], time.monotonic()
        job.error = error
        if isinstance(error, EarlyError):
            job.early_since, job.due = job.early_since or now, now + 0.1
            if now - job.early_since >= self._limits.early_wait:
                job.rejection = error
        elif isinstance(error, RejectedError):
            job.rejection = error
        elif _sql.is_about_the_message(error):
            job.rejection = PoisonError(describe(error), 1)
        elif _sql.is_conflict(error):
            self._after_conflict(jobs, job, error)
        else:
            log.warning("cannot use the database, retrying: %s", describe(error))
            job.lost, job.unreachable, job.outages = False, True, job.outages + 1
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
            return await transaction.fetch(*statement, self._setup(read_committed=True))

    def _setup(self, read_committed: bool) -> list[str]:
        return _sql.setup(self._limits, self._process(), read_committed)

    def _process(self) -> int:
        """The pid tells apart processes that were forked after the processor was created."""
        return self._seed ^ os.getpid()

    def _is_missing(self, function: str, error: Exception) -> bool:
        """Recognises the inbox of an earlier release, and warns once."""
        if _sql.sqlstate(error) != "42883":
            return False
        self._warn_once(f"postrider.{function} is missing: run `postrider init --inbox`")
        return True

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            log.warning("%s", text)

    def _report(self, job: Job, seconds: float) -> None:
        if job.rejection:
            job.alone, job.due = False, 0
        if self._on_outcome:
            try:
                outcome = job.outcome or (job.rejection.reason if job.rejection else "retry")
                self._on_outcome(job.message, outcome, seconds)
            except Exception:
                log.exception("on_outcome failed")


def _time(epoch: int) -> datetime:
    return datetime.fromtimestamp(epoch, timezone.utc)
