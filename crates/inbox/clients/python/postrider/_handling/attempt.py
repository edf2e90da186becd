"""Runs handlers in an inbox transaction, and says how that has ended for each message."""

import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from uuid import uuid4

from .._database import errors, sql
from .._database.proof import RolledBackError, UnknownOutcomeError
from .._deadlines.calls import LOCK_WAIT, Calls
from .._deadlines.runtime import Runtime
from .._deadlines.watch import CrowdedError, DeadlineError, Watch
from .._model import EarlyError, Inbox, Limits, Message, MismatchError, PoisonError, describe, is_interruption
from .._redaction import describe_failure
from .._telemetry.log import log
from .job import Job
from .notes import Notes
from .reporter import Reporter
from .result import Result
from .transaction import AnyHandler, Record, RollbackError, handle_all

#: For how many seconds batches take turns after one of them had a conflict.
_TURNS = 30

#: A message is stored after this many deliveries. By default, RabbitMQ 4 drops it after 20.
_WORN_AFTER = 10

_READ_ONLY_ROLE = "select current_setting('default_transaction_read_only')::boolean"

_CONTENDED = "another transaction holds this message or its aggregate"


class _BehindDeferredError(Exception):
    """The verdict `defer`: the message's aggregate has deferred messages."""


class Attempt:
    """Safe for concurrent use, as long as each job has one caller at a time."""

    def __init__(
        self, inbox: Inbox, queue: str, calls: Calls, notes: Notes, reporter: Reporter, runtime: Runtime
    ) -> None:
        self._inbox = inbox
        self._calls = calls
        self._notes = notes
        self.origin = sql.Origin(queue, is_serial=True)
        self._reporter = reporter
        self._runtime = runtime
        self._turns_until = 0.0
        #: Whether the role's transactions are read-only by default, which a function cannot override.
        self._has_read_only_role = False

    async def check(self, limits: Limits | None = None) -> None:
        """Raises unless the database accepts a claim. The trial claim is rolled back."""

        async def roll_back(_: Watch) -> None:
            raise RollbackError

        job = Job(Message(str(uuid4()), b""))
        origin = self.origin._replace(is_serial=False)
        await self._transact(job, origin, self._claim_of(job), Record(), roll_back, limits=limits)

    async def run(
        self, jobs: list[Job], handler: AnyHandler, on_timeout: Callable[[tuple[Job, Result]], None]
    ) -> list[tuple[Job, Result]]:
        """Returns the results of the jobs that were committed, or that of the one that has failed.

        A job has no result if it was not reached, or was rolled back for a shutdown or for another job.
        If a handler is still running at its time limit, the patrol passes its result to `on_timeout`.
        """
        first, started = jobs[0], time.monotonic()
        for job in jobs:
            with suppress(PoisonError):
                job.sequence = job.sequence or sql.sequence(self._inbox, job.message)
        record = Record(self._calls.limits.handler_timeout, on_timeout, reached=[first])
        try:
            results = await self._handle(jobs, handler, record)
        except Warning:
            raise  # The program treats warnings as errors, and a driver's warning is not an outage.
        except Exception as error:
            is_contended = errors.is_timeout(error) and await self._accepts_other_messages()
            results = [(first, Result("contended", _CONTENDED) if is_contended else _before_handler(error))]
        if results and results[0][1].kind == "timed_out":
            return results  # The jobs may belong to another worker by now.
        for job in [record.failure[0]] if record.failure else record.reached:
            job.tried = True
        if len(jobs) > 1 and results and results[0][1].kind == "conflict":
            self._split(results[0][1].text, is_conflict=True)
        try:
            if results and results[0][1].kind in ("stale", "early", "mismatch", "invalid", "contended"):
                await self._notes.cancel(first)
        except Exception as error:
            results = [(first, _unavailable(error))]
        seconds = (time.monotonic() - started) / len(record.reached)
        for job in jobs:
            job.seconds = seconds
        return results

    async def _accepts_other_messages(self) -> bool:
        """Tells a lock on one message from a locked table or an overloaded server."""
        try:
            await self.check(Limits(statement_timeout=LOCK_WAIT))
        except Exception:
            return False
        return True

    async def _handle(self, jobs: list[Job], handler: AnyHandler, record: Record) -> list[tuple[Job, Result]]:
        """Claims, handles and commits. Raises if it has not reached a handler."""
        first, is_stopping = jobs[0], self._runtime.is_stopping
        claim = self._claim_of(first)
        if first.message.redelivered and not (first.noted or first.taken):
            if _is_worn(first.message):
                return [(first, Result("worn"))]
            if refusal := await self._notes.start(first, claim, first.alone):
                return [(first, refusal)]

        async def work(watch: Watch) -> None:
            if is_stopping():
                raise RollbackError  # This worker has been waiting for a connection or a lock.
            await handle_all(
                watch, self._inbox, jobs, handler, record, is_stopping, self._reporter, self.origin
            )

        take_turn = len(jobs) > 1 and time.monotonic() < self._turns_until
        try:
            if await self._transact(first, self.origin, claim, record, work, take_turn):
                return record.claimed
        except Exception as error:
            is_outage = isinstance(error, DeadlineError | CrowdedError | UnknownOutcomeError)
            if is_outage and "outage" in record.excuses:
                raise
            if record.failure is None:
                match record.suspect:
                    case "database":
                        raise
                    case "batch":
                        self._split(describe_failure(error), errors.is_conflict(error))
                    case "handler":
                        is_lost = errors.is_connection_error(error) and not isinstance(error, RolledBackError)
                        record.fail(first, error, "lost" if is_lost else "open")
        except BaseException as error:
            # After a handler's failure, this comes from the examination or the rollback.
            if record.failure is None or is_interruption(error, is_stopping()):
                raise
        if record.failure is None or (is_stopping() and "shutdown" in record.excuses):
            return []
        if not record.failure_counts:
            self._split(record.failure[1].text, is_conflict=False)
            return []
        return [record.failure]

    def _claim_of(self, job: Job) -> sql.Claim:
        claim = sql.claim_arguments(self._inbox, job.message)
        if not (taken := job.taken):
            return claim
        if taken.defect:
            raise PoisonError(taken.defect)
        # The database has refused this number before, and has stored the message without it.
        if claim.seq is not None and (claim.seq < 1 or len((claim.aggregate or "").encode()) > 1000):
            raise PoisonError("aggregate_seq must be at least 1, and its aggregate at most 1000 bytes long")
        return claim._replace(
            source=taken.source, aggregate=taken.aggregate, seq=taken.seq, taken=taken.number
        )

    async def _transact(
        self,
        job: Job,
        origin: sql.Origin,
        arguments: sql.Claim,
        record: Record,
        work: Callable[[Watch], Awaitable[None]],
        take_turn: bool = False,
        limits: Limits | None = None,
    ) -> bool:
        """Claims a message in a new transaction and calls `work`. Returns whether it committed."""
        calls, limits = self._calls, limits or self._calls.limits
        claim, setup = sql.claim_guarded(origin, arguments, take_turn, limits), []
        try:
            async with calls.transaction() as watch:
                # Such a driver needs a round trip for each statement of the setup.
                record.one_call = getattr(watch.transaction, "_single_statements", False)
                if not record.one_call:
                    setup = sql.handler_setup(limits)
                elif self._has_read_only_role or take_turn:
                    # The wait for a turn can exceed the role's timeout.
                    setup = sql.role_overrides(limits)
                verdict = await watch.fetch_with_ticket(*claim, setup)
                self._reporter.database_works()
                if verdict == "defer":
                    raise _BehindDeferredError
                sql.should_process(verdict)
                record.claimed.append((job, Result(verdict)))
                await work(watch)
            return True
        except RollbackError:
            return False
        except Exception as error:
            if record.claimed or setup or not record.one_call or errors.sqlstate(error) != "25006":
                raise
            # A standby causes the same error, and another setup does not help there.
            self._has_read_only_role = await calls.call((_READ_ONLY_ROLE, ()))
            if not self._has_read_only_role:
                raise
        return await self._transact(job, origin, arguments, record, work, take_turn, limits)

    def _split(self, text: str, is_conflict: bool) -> None:
        """Deals with an error of a batch that costs no attempt. `run` marks the suspects as `tried`."""
        log.warning("a batch failed, so its messages are handled singly: %s", text)
        if is_conflict:
            # Concurrent batches that update the same rows would deadlock again and again.
            self._turns_until = time.monotonic() + _TURNS


def _is_worn(message: Message) -> bool:
    """Each crash costs all prefetched messages a delivery, and not only the one that has caused it."""
    count = message.headers.get("x-delivery-count")
    return isinstance(count, int) and count >= _WORN_AFTER


def _before_handler(error: Exception) -> Result:
    """Classifies an error of the claim."""
    match error:
        case _BehindDeferredError():
            return Result("behind")
        case EarlyError():
            return Result("early", describe(error))
        case MismatchError():
            return Result("mismatch", describe(error))
        case PoisonError():
            return Result("invalid", describe(error))
    if errors.is_about_the_message(error):
        return Result("invalid", errors.explain(error))
    return (
        Result("conflict", errors.explain(error), error) if errors.is_conflict(error) else _unavailable(error)
    )


def _unavailable(error: Exception) -> Result:
    return Result("crowded" if isinstance(error, CrowdedError) else "outage", errors.explain(error), error)
