"""Runs handlers in inbox transactions, and decides what becomes of each message.

The code is asynchronous so that both APIs share it. With a blocking database it never suspends.
"""

import logging
import os
import random
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from typing import Any
from uuid import uuid4

from . import _sql
from ._database import AsyncDatabase, AsyncTransaction
from ._deferred import Deferred
from ._gate import Gate
from ._model import (
    EarlyError,
    Inbox,
    Limits,
    Message,
    MismatchError,
    OnOutcome,
    PoisonError,
    RejectedError,
    describe,
    describe_failure,
    is_text,
)
from ._observer import Observer
from ._retry import backoff, explain, log, log_message
from ._runtime import Runtime
from ._scheduler import Deferral, Job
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


class _BehindDeferredError(Exception):
    """The verdict `defer`: the message's aggregate has deferred messages."""


class Attempts:
    """Safe for concurrent use, as long as each job has one caller at a time."""

    def __init__(
        self,
        inbox: Inbox,
        database: AsyncDatabase,
        limits: Limits,
        on_outcome: OnOutcome | None,
        runtime: Runtime,
        retry_for: timedelta | None = None,
        queue: str | None = None,
    ) -> None:
        self._inbox = inbox
        self._database = database
        self._limits = limits
        self.runtime = runtime
        self.observer = Observer(inbox.consumer, queue or "", on_outcome)
        self.deferred: Deferred | None = None
        if retry_for is not None:
            queue = inbox.source if queue is None else queue
            self.deferred = Deferred(inbox, queue, retry_for, self._call, self.observer)
        self.gate = Gate(runtime)
        self._seed = random.SystemRandom().getrandbits(31)
        self._warned: set[str] = set()
        #: Whether `postrider.inbox_guard` is missing or cannot be used.
        self._avoid_one_call = False
        #: Whether the inbox is too old for other isolation levels.
        self._read_committed = False
        self._turns_until = 0.0
        #: Whether other handlers may be running in this process.
        self.concurrent = retry_for is not None
        #: When each running attempt began. The processor sends the heartbeats.
        self.running: dict[Job, float] = {}

    async def check(self) -> None:
        """Raises unless the database accepts a claim. The trial claim is rolled back."""

        async def roll_back(_: AsyncTransaction) -> None:
            raise RollbackError

        await self._transact(self._claim_of(Job(Message(str(uuid4()), b""))), Progress(), roll_back)

    async def run(self, jobs: list[Job], handler: AnyHandler) -> None:
        """Makes one try. A job is left with an outcome, a rejection or the time of its next try.

        Jobs of a batch can also be left unchanged, and a retry can be left with a deferral.
        """
        first = jobs[0]
        first.tried, first.unreachable = True, False
        self.running[first] = time.monotonic()
        try:
            self.runtime.start_heartbeats()
            if not (first.rejection or first.deferral):
                await self._attempt_in_turn(jobs, handler)
            # Only the first job is known to have no unfinished predecessor. Storing a later one, or making
            # it the baseline, would let it overtake those that were rolled back with it.
            if not first.taken:
                await self._set_aside(first)
        finally:
            del self.running[first]
        if first.error and first.unreachable and not first.parkable:
            self.observer.status._set(self, "database", explain(first.error))
        else:
            self.observer.status._clear(self)

    async def _attempt_in_turn(self, jobs: list[Job], handler: AnyHandler) -> None:
        first = jobs[0]
        # The scheduler alone is enough without retries, and a retry has entered the gate already.
        if not self.deferred or first.taken:
            await self._attempt(jobs, handler)
            return
        try:
            if await self.gate.enter(first, first.alone):
                await self._attempt(jobs, handler)
        finally:
            self.gate.leave(first)

    async def _attempt(self, jobs: list[Job], handler: AnyHandler) -> None:
        first = jobs[0]
        started = time.monotonic()
        failed = None
        for job in jobs:
            with suppress(PoisonError):
                job.sequence = job.sequence or _sql.sequence(self._inbox, job.message)
        try:
            arguments = self._claim_of(first)
            needs_note = first.message.redelivered and not (first.noted or first.taken)
            if not needs_note or await self._note_start(first, arguments):
                failed = await self._handle(jobs, arguments, handler)
            first.outages = 0
        except Exception as error:
            self._after_error(jobs, error)
        seconds = (time.monotonic() - started) / sum(job.tried for job in jobs)
        for job in jobs:
            job.seconds = seconds
            if job.rejection or job.deferral:
                job.alone, job.due = False, 0
            if job.rejection:
                self.observer.count("parked")
            # A deferral is reported when the database has decided what becomes of the message.
            if job.outcome or job.rejection or (job is failed and not job.deferral):
                outcome = job.outcome or (job.rejection.reason if job.rejection else "retry")
                self.observer.report(job.message, outcome, seconds)

    async def _set_aside(self, job: Job) -> None:
        """Stores a job that was deferred, or prepares one that was rejected for parking."""
        try:
            if self.deferred and job.deferral:
                await self.deferred.store(job, job.deferral)
            elif job.rejection:
                await self._set_baseline(job)
        except Exception as error:
            if _sql.is_conflict(error) or _sql.sqlstate(error) == "55P03":
                log_message(logging.WARNING, job.message, "waiting for a lock: %s", explain(error))
                job.due = time.monotonic() + 0.1
            else:
                self._after_outage(job, error)

    def _claim_of(self, job: Job) -> _sql.Claim:
        claim = _sql.claim_arguments(self._inbox, job.message, in_order=self.deferred is not None)
        if not (taken := job.taken):
            return claim
        # The database has refused this number before, and has stored the message without it.
        if claim.seq is not None and (claim.seq < 1 or len((claim.aggregate or "").encode()) > 1000):
            raise PoisonError("aggregate_seq must be at least 1, and its aggregate at most 1000 bytes long")
        return claim._replace(
            source=taken.source, aggregate=taken.aggregate, seq=taken.seq, taken=taken.number
        )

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
        arguments: _sql.Claim,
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
                self.observer.status._clear(self)
                if verdict == "defer":
                    raise _BehindDeferredError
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

    async def _handle(self, jobs: list[Job], arguments: _sql.Claim, handler: AnyHandler) -> Job | None:
        """Claims, handles and commits. Returns the job whose failure was counted, if any."""
        progress = Progress()

        async def work(transaction: AsyncTransaction) -> None:
            if self.concurrent and self.runtime.is_stopping():
                raise RollbackError  # This worker has been waiting for a connection or a lock.
            is_stopping, in_order = self.runtime.is_stopping, arguments.in_order
            await handle_all(
                transaction, self._inbox, jobs, handler, progress, is_stopping, self.observer, in_order
            )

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
            cause, failure = failure, PoisonError(f"{_ENDED}: {describe_failure(failure)}")
            failure.__cause__ = cause
        elif self.runtime.is_stopping():
            return None  # A handler can give up because the loop is stopping.
        elif state == "lost" and not job.lost:
            # This is probably an outage. The handler is blamed if it recurs while the database works.
            text = "lost the database connection, retrying: %s"
            log_message(logging.WARNING, job.message, text, describe(failure), error=failure)
            job.lost, job.due = True, time.monotonic() + backoff(1, 5)
            return None
        elif not isinstance(failure, PoisonError):
            if _sql.is_conflict(failure) and job.conflicts < _FREE_CONFLICTS:
                self._after_conflict(jobs, job, failure)
                return None
            if index > 0 and _sql.sqlstate(failure) in _INTERFERENCE:
                self._split(failure)
                return None
        await self._record(job, failure, is_first=index == 0)
        return job

    def _after_conflict(self, jobs: list[Job], job: Job, error: BaseException) -> None:
        log_message(logging.DEBUG, job.message, "conflict, retrying: %s", describe(error))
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

    async def _record(self, job: Job, failure: BaseException, is_first: bool) -> None:
        text = describe_failure(failure)
        if _sql.sqlstate(failure) == "23505":
            self.observer.count("unique_violations")
        if self.deferred:
            log_message(logging.WARNING, job.message, "the handler failed: %s", text, error=failure)
            job.deferral = Deferral("poison" if isinstance(failure, PoisonError) else "failed", text)
            return
        if isinstance(failure, PoisonError):
            # The message must not be handled again, even if an outage keeps the failure from being counted.
            job.rejection = PoisonError(text, 1)
            job.rejection.__cause__ = failure
        if is_first:
            await self._set_baseline(job)
        counted = await self._call(_sql.record_failure(self._inbox, job.message, text))
        job.noted = False
        if not counted:  # Another copy was completed in the meantime.
            job.outcome = None if job.rejection else "duplicate"
            return
        attempts, since = map(int, counted.split())
        log_message(logging.WARNING, job.message, "failure %d: %s", attempts, text, error=failure)
        if job.rejection or attempts >= self._limits.attempts:
            job.rejection = job.rejection or RejectedError(text)
            job.rejection.attempts, job.rejection.first_failed_at = attempts, _time(since)
            job.rejection.__cause__ = failure
        else:
            job.due = time.monotonic() + backoff(attempts, 30)

    def _after_error(self, jobs: list[Job], error: Exception) -> None:
        """Deals with an error that did not come from the handler."""
        job, now = jobs[0], time.monotonic()
        job.error = error
        if isinstance(error, EarlyError | MismatchError):
            self.observer.count("early" if isinstance(error, EarlyError) else "mismatches")
        if isinstance(error, _BehindDeferredError):
            job.deferral = Deferral()
        elif isinstance(error, EarlyError) and not self.deferred:
            job.early_since, job.due = job.early_since or now, now + 0.1
            if now - job.early_since >= self._limits.early_wait:
                job.rejection = error
        elif isinstance(error, RejectedError):
            self._reject(job, error)
        elif _sql.is_about_the_message(error):
            self._reject(job, PoisonError(explain(error), 1))
        elif _sql.is_conflict(error):
            self._after_conflict(jobs, job, error)
        else:
            self._after_outage(job, error)

    def _reject(self, job: Job, rejection: RejectedError) -> None:
        if self.deferred:
            reason = "crashed" if rejection.reason == "exhausted" else rejection.reason
            job.deferral = Deferral(reason, describe(rejection))
        else:
            job.rejection = rejection

    def _after_outage(self, job: Job, error: Exception) -> None:
        log_message(logging.WARNING, job.message, "cannot use the database, retrying: %s", explain(error))
        job.error, job.lost, job.unreachable, job.outages = error, False, True, job.outages + 1
        job.due = time.monotonic() + backoff(job.outages, 5)

    async def _note_start(self, job: Job, arguments: _sql.Claim) -> bool:
        """Makes the attempt count even if the process dies. Returns whether the handler may run now."""
        alone = job.alone or not self.concurrent
        await self._set_baseline(job)
        try:
            answer = await self._call(
                _sql.start_in_order(arguments, alone)
                if self.deferred
                else _sql.start_attempt(self._inbox, job.message, self._limits, alone)
            )
        except Exception as error:
            if not self.deferred and self._is_missing("inbox_start_attempt", error):
                return True
            raise
        verdict, *details = str(answer).split(" ", 3)
        if verdict == "defer":
            raise _BehindDeferredError
        if verdict == "exhausted":
            self._reject(job, RejectedError(details[2], int(details[0]), _time(int(details[1]))))
        job.alone, job.noted = job.alone or verdict == "alone", verdict == "start"
        return job.noted

    async def _set_baseline(self, job: Job) -> None:
        """Keeps the next number from becoming the aggregate's baseline, which would make this one stale."""
        aggregate, seq = job.sequence or (None, None)
        if seq is not None and not job.has_baseline and not self._inbox.start_at_one:
            for message_id in (job.message.id if is_text(job.message.id) else None, None):
                try:
                    await self._call(_sql.set_baseline(self._inbox, message_id, aggregate, seq))
                    break
                except Exception as error:
                    if self._is_missing("inbox_set_baseline", error):
                        break
                    if not _sql.is_unrepresentable(error):
                        raise
        job.has_baseline = True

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


def _time(epoch: int) -> datetime:
    return datetime.fromtimestamp(epoch, timezone.utc)
