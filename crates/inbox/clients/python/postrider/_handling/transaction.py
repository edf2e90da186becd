"""The statements of one inbox transaction: the claims, the handlers and the commit."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal, get_args

from psycopg import AsyncConnection, Connection

from .._database import drivers, errors, sql
from .._database.adapters import has_library_cleanup
from .._deadlines.watch import Watch
from .._model import Inbox, Message, PoisonError, asks_to_exit, detached, is_standard_exit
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
    #: Whether it was set up by `postrider.inbox_guard`, which cannot set a savepoint.
    one_call: bool = False
    #: The jobs that it has claimed, with their results if it commits.
    claimed: list[tuple[Job, Result]] = field(default_factory=list)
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
    """Handles the first job, which has been claimed, and then claims and handles one job after another.

    The batch ends early at a shutdown, or before a message that cannot be handled now. The work
    done until then is committed. After a handler's failure, this sets `record.failure` and raises
    `RollbackError`.
    """
    in_handler, fetched, raised = False, 0, HandlerError(is_stopping)
    try:
        for job in jobs[: 1 + await _declare_claims(watch, inbox, jobs[1:], record, origin)]:
            if job is not jobs[0]:
                if is_stopping():
                    break
                job.tried = True
                verdict = await watch.fetch(sql.CLAIM_NEXT, ())
                fetched += 1
                if verdict in ("early", "mismatch", "defer"):
                    break
                record.claimed.append((job, Result(verdict)))
            if record.claimed[-1][1].kind == "process":
                in_handler, raised = True, HandlerError(is_stopping)
                record.handlers += 1
                # A message that fails is stored as it was delivered.
                message = detached(job.message)
                timed = watch.calling(partial(record.expire, job))
                with raised, timed, raised, reporter.handling(message), raised:
                    async with watch.transaction.for_handler() as argument:
                        # An application's own adapter cannot name its connection in any other way.
                        if watch.driver is None and isinstance(argument, Connection | AsyncConnection):
                            watch.driver = argument
                        try:
                            with raised:
                                await _call(handler, message, argument, watch, record, raised)
                        finally:
                            if not has_library_cleanup(watch.transaction):
                                raised.error = None  # Whatever the adapter raises is the handler's error.
                in_handler = False
                if record.suspect == "database":
                    record.suspect = "handler"
        if fetched:
            await watch.fetch(sql.check_claims(fetched), ())
        if all(result.kind == "duplicate" for _, result in record.claimed):
            watch.proof.ticket = None  # That verdict is the server's word about an earlier commit.
        await watch.finish(sql.RELEASE_GUARD)
    except BaseException as error:
        watch.begin("library")
        if is_standard_exit(error) or not (in_handler or isinstance(error, Exception)):
            raise
        if watch.has_timed_out and not asks_to_exit(error):
            watch.has_failed_handler = True
            record.time_out(record.claimed[-1][0])
            raise RollbackError from None
        # Until a shutdown, the cancellation of another task and a program's own request to exit are failures.
        if (isinstance(error, asyncio.CancelledError) or asks_to_exit(error)) and is_stopping():
            raise
        # The statement after a handler fails like this if the handler has broken or ended the transaction.
        blamed = in_handler or errors.sqlstate(error) in ("", "25P02", "34000")
        job, claim = record.claimed[-1]
        if not blamed or claim.kind != "process":
            raise
        watch.has_failed_handler = True
        if in_handler:
            record.excuses.discard("outage")
        if record.failure is None:
            record.fail(job, error, "lost")  # This stands if the patrol has to end the examination.
            record.fail(job, error, await _examine(watch, record.one_call, [*raised.faults, error]))
        raise RollbackError from None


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
        _require_finished(await handler(message, argument))
    except BaseException as error:
        raised.error = error
    if await drivers.close_if_left_busy(watch.driver):
        if raised.error is None:
            raised.error = RuntimeError(_LEFT_OPEN)
        record.fail(record.claimed[-1][0], raised.error, "open")
    if raised.error is not None:
        raise raised.error


def _require_finished(result: object) -> None:
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("the handler returned a coroutine, which did not run: await it")
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError("the handler returned a generator, which did not run: remove the yield")


async def _declare_claims(
    watch: Watch, inbox: Inbox, jobs: Sequence[Job], record: Record, origin: sql.Origin
) -> int:
    """Prepares the claims of the jobs before the first that cannot be claimed, and returns their number."""
    claims = []
    with suppress(PoisonError):
        for job in jobs:
            claims.append(sql.claim_arguments(inbox, job.message, origin))
    if claims:
        # If the batch fails from here on, the scheduler does not form the same one again.
        record.suspect, jobs[0].tried = "batch", True
        await watch.fetch(*sql.declare_claims(inbox, claims))
    return len(claims)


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
