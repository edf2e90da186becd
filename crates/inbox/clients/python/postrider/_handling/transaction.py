"""The statements of one inbox transaction: the claims, the handlers and the commit."""

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal, get_args

from psycopg import AsyncConnection, Connection

from .._database import drivers, errors, sql
from .._database.adapters import has_library_cleanup
from .._database.lending import has_run_only_plain_statements
from .._deadlines.watch import TimeLimit, Watch
from .._model import Inbox, Message, PoisonError, asks_to_exit, detached, is_standard_exit
from .._outbox.cause import CausedBy
from .._redaction import describe_failure
from .cleanup import HandlerError
from .job import Job
from .reporter import Reporter
from .result import Result

AnyHandler = Callable[[Message, Any], Awaitable[object]]

#: Whether the library's transaction is still open after a failure, was ended by the handler, or was lost.
State = Literal["open", "ended", "lost"]

#: A circumstance in which a failure is not held against its message.
Excuse = Literal[
    "outage",  # The database has become unavailable.
    "shutdown",  # The handler may have given up because the loop is stopping.
    "batch",  # An earlier handler in the transaction may have caused the failure.
]

#: The SQLSTATEs for a missing cursor, a missing savepoint and a missing transaction.
_GONE = ("34000", "3B001", "25P01")

#: The SQLSTATE with which the server enforces the handler's time limit.
_IDLE_TIMEOUT = "25P03"

#: The seconds for which a batch may omit its checks. A check restarts the server's idle timeout, which would
#: otherwise add up the time of several handlers. That timeout exceeds a handler's limit by two seconds.
_LONGEST_UNCHECKED = 1

_ENDED = "the handler committed or rolled back, and may have written outside the transaction"
_LEFT_OPEN = "the handler has left a result or a COPY open: finish or close it before you return"


class RollbackError(Exception):
    """Leaves a transaction without a commit."""


@dataclass
class Record:
    """What has happened in one transaction. Each field is set at the moment that it describes."""

    #: The seconds for which each handler may run.
    handler_timeout: float = 0
    #: Called from the patrol with the failure of a handler that has timed out and is still running.
    on_timeout: Callable[[tuple[Job, Result]], None] = lambda _: None
    #: Whether it was set up by the claim alone, which cannot set a savepoint.
    one_call: bool = False
    #: The jobs that it has claimed, with their results if it commits.
    claimed: list[tuple[Job, Result]] = field(default_factory=list)
    #: The jobs that may have caused an error so far. The last one's handler is the current one.
    reached: list[Job] = field(default_factory=list)
    #: Whom an error of the library's next statement or of the commit concerns.
    suspect: Literal["database", "handler", "batch"] = "database"
    #: The job whose handler has failed, with its result.
    failure: tuple[Job, Result] | None = None
    #: What can still excuse a failure. Each fact about the failure can only remove from this.
    excuses: set[Excuse] = field(default_factory=lambda: set(get_args(Excuse)))
    #: How many handlers have been called.
    handlers: int = 0

    def fail(self, job: Job, error: BaseException, state: State) -> None:
        """Classifies an error of the handler or the commit."""
        if errors.sqlstate(error) == _IDLE_TIMEOUT:
            self.time_out(job)
            return
        text = describe_failure(error)
        if state == "ended":
            # Another attempt could repeat what the handler wrote outside the transaction.
            result = Result("poison", f"{_ENDED}: {text}", error)
        elif state == "lost":
            result = Result("lost", text, error)
        elif isinstance(error, PoisonError):
            result = Result("poison", text, error)
        else:
            result = Result("conflict" if errors.is_conflict(error) else "failed", text, error)
        self.failure = job, result
        if state == "ended" or result.exit:
            self.excuses.clear()  # The handler must not run again, and nothing may hide a request to exit.
        elif result.kind == "conflict":
            self.excuses.discard("batch")  # A conflict costs no attempt anyway.

    def time_out(self, job: Job) -> tuple[Job, Result]:
        """Nothing excuses this failure, because another attempt could take just as long."""
        error = TimeoutError(
            f"the handler has not returned within {self.handler_timeout:g} s:"
            " raise handler_timeout if it needs longer"
        )
        self.failure = job, Result("timed_out", describe_failure(error), error)
        self.excuses.clear()
        return self.failure

    def expire(self, job: Job) -> None:
        self.on_timeout(self.time_out(job))

    @property
    def failure_counts(self) -> bool:
        """Whether the failure is the job's result. Otherwise an earlier handler may have caused it."""
        return self.handlers <= 1 or "batch" not in self.excuses


async def handle_all(
    watch: Watch,
    inbox: Inbox,
    jobs: Sequence[Job],
    handler: AnyHandler,
    record: Record,
    is_stopping: Callable[[], bool],
    reporter: Reporter,
    origin: sql.Origin,
) -> None:
    """Handles the first job, which has been claimed, and as many of the others as the inbox can claim now.

    Raises `RollbackError` at a shutdown, because a claim must not commit without its handler. It also does
    so after a handler's failure, for which it sets `record.failure`.
    """
    if len(jobs) > 1:
        await _claim_others(watch, inbox, jobs, record, origin)
    is_batch, in_handler, raised = len(record.claimed) > 1, False, HandlerError(is_stopping)
    # The job whose handler has been called, until the transaction is known to be intact.
    unchecked: Job | None = None
    check_at = time.monotonic() + _LONGEST_UNCHECKED
    try:
        for job, claim in record.claimed:
            if job is not jobs[0]:
                record.reached.append(job)
            if claim.kind == "process":
                if job is not jobs[0] and is_stopping():
                    break
                in_handler, unchecked, raised = True, job, HandlerError(is_stopping)
                record.handlers += 1
                # A message that fails is stored as it was delivered.
                message = detached(job.message)
                # These are classes, because `contextmanager` would cost every message much more.
                timed, cause = TimeLimit(watch, partial(record.expire, job)), CausedBy(message)
                with raised, timed, raised, reporter.measuring(), reporter.span(message), cause, raised:
                    async with watch.transaction.for_handler() as argument:
                        # An application's own adapter cannot name its connection in any other way.
                        if watch.driver is None and isinstance(argument, Connection | AsyncConnection):
                            watch.driver = argument
                        try:
                            with raised:
                                await _call(handler, message, argument, watch, record, raised)
                        finally:
                            if raised.error is not None and not has_library_cleanup(watch.transaction):
                                raised.error = None  # Whatever the adapter raises is the handler's error.
                in_handler = False
                if record.suspect == "database":
                    record.suspect = "handler"
                if is_batch:
                    if time.monotonic() >= check_at or not has_run_only_plain_statements(argument):
                        await watch.fetch(sql.CHECK_BATCH, ())
                        check_at = time.monotonic() + _LONGEST_UNCHECKED
                    unchecked = None
        else:
            if all(result.kind == "duplicate" for _, result in record.claimed):
                watch.proof.ticket = None  # That verdict is the server's word about an earlier commit.
            await watch.finish(sql.RELEASE_GUARD)
            return
    except BaseException as error:
        watch.begin("library")
        if is_standard_exit(error) or not (in_handler or isinstance(error, Exception)):
            raise
        if watch.has_timed_out and not asks_to_exit(error):
            watch.has_failed_handler = True
            record.time_out(record.reached[-1])
            raise RollbackError from None
        # Until a shutdown, the cancellation of another task and a program's own request to exit are failures.
        if (isinstance(error, asyncio.CancelledError) or asks_to_exit(error)) and is_stopping():
            raise
        # The statement after a handler fails like this if the handler has broken or ended the transaction.
        blamed = in_handler or errors.sqlstate(error) in ("", "25P02", "34000", _IDLE_TIMEOUT)
        if not blamed or unchecked is None:
            raise
        watch.has_failed_handler = True
        if in_handler:
            record.excuses.discard("outage")
        if record.failure is None:
            record.fail(unchecked, error, "lost")  # This stands if the patrol has to end the examination.
            record.fail(unchecked, error, await _examine(watch, record.one_call, [*raised.faults, error]))
        raise RollbackError from None
    raise RollbackError  # The loop is stopping.


async def _call(
    handler: AnyHandler,
    message: Message,
    argument: object,
    watch: Watch,
    record: Record,
    raised: HandlerError,
) -> None:
    """Calls a handler. If it leaves its connection unusable, this closes that and records the failure."""
    try:
        if (result := await handler(message, argument)) is not None:
            _require_finished(result)
    except BaseException as error:
        raised.error = error
    if await drivers.close_if_left_busy(watch.driver):
        if raised.error is None:
            raised.error = RuntimeError(_LEFT_OPEN)
        record.fail(record.reached[-1], raised.error, "open")
    if raised.error is not None:
        raise raised.error


def _require_finished(result: object) -> None:
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("the handler returned a coroutine, which did not run: await it")
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError("the handler returned a generator, which did not run: remove the yield")


async def _claim_others(
    watch: Watch, inbox: Inbox, jobs: Sequence[Job], record: Record, origin: sql.Origin
) -> None:
    """Claims the jobs after the first, up to one that cannot be handled now. That leads a later batch."""
    claims = []
    with suppress(PoisonError):
        for job in jobs[1:]:
            claims.append(sql.claim_arguments(inbox, job.message))
    if claims:
        # If this statement fails, the scheduler does not form the same batch again.
        record.suspect, record.reached = "batch", list(jobs[: 1 + len(claims)])
        verdicts = (await watch.fetch(*sql.claim_batch(origin, inbox, claims))).split()
        record.claimed += zip(jobs[1:], map(Result, verdicts), strict=False)
        del record.reached[1:]


async def _examine(watch: Watch, one_call: bool, failures: Sequence[BaseException]) -> State:
    """The first of `failures` that has an SQLSTATE can show what the handler has done to the transaction."""
    try:
        await watch.fetch(sql.CHECK_GUARD if one_call else sql.EXAMINE, ())
    except Exception as error:
        code, earlier = errors.sqlstate(error), next(filter(None, map(errors.sqlstate, failures)), "")
        # An aborted transaction without the savepoint cannot be examined, so its error has to tell. The same
        # applies if SQLAlchemy refuses all statements because it could not release its own savepoint.
        if code == "25P02" or (not code and earlier in (*_GONE, "25P02")):
            return "ended" if earlier in _GONE else "open"
        return "ended" if code in _GONE else "lost"
    return "open"
