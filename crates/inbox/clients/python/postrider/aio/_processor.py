"""Runs a handler in an inbox transaction, through failures and database outages."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine
from contextlib import suppress
from contextvars import copy_context
from datetime import timedelta
from typing import Any, cast

from .._database.adapters import AsyncDatabase, require_database
from .._deadlines.runtime import Runtime, Work
from .._deadlines.watch import Watch
from .._forks import PerProcess
from .._handling.job import Job
from .._handling.retries import Retries
from .._handling.runner import Runner
from .._model import Inbox, Limits, Message, OnOutcome, Outcome, as_inbox, require_handler
from .._route import with_original_route
from ._database import Pool

#: Writes through its second argument, which is a psycopg connection unless a `Database` supplies another.
#: It neither commits nor rolls back.
Handler = Callable[[Message, Any], Awaitable[object]]


class Processor:
    """Handles one message at a time, in call order, on its own connection or in those of `database`.

    A message that fails is stored, and a task retries it for `retry_for`, which defaults to three days.
    `queue` says whose retries those are, and defaults to the inbox's source.
    """

    def __init__(
        self,
        inbox: Inbox | str,
        handler: Handler,
        database_url: str | None = None,
        limits: Limits | None = None,
        *,
        database: AsyncDatabase | None = None,
        on_outcome: OnOutcome | None = None,
        retry_for: timedelta | None = None,
        queue: str | None = None,
    ) -> None:
        require_handler(handler)
        if (database is None) == (database_url is None):
            raise TypeError("pass either database_url or database")
        if database is not None:
            require_database(database, "postrider.aio.sqlalchemy.Database or the like")
        self.inbox = named = as_inbox(inbox)

        def new_state() -> _State:
            chosen, runtime = database or Pool(database_url or ""), _Tasks()
            runner = Runner(named, handler, chosen, limits or Limits(), on_outcome, runtime, retry_for, queue)
            return _State(chosen, runtime, runner)

        self._state = PerProcess(new_state)

    def start(self) -> None:
        """Starts the retries in the running event loop, unless they are running. `process` does so too.

        Call it when the program starts, so that retries do not wait for the first message.
        """
        if not self._runtime.has_ended():
            self._retries.start()

    async def process(self, message: Message) -> Outcome:
        """Returns when the message has been handled or stored, and may be acknowledged.

        The result is "process", "duplicate", "stale" or "deferred".

        Waits for as long as the database is unusable, because a requeue would use up a delivery.
        """
        job = Job(with_original_route(message))
        self.start()
        async with self._state.get().lock:
            try:
                while not self._runtime.has_ended():
                    await self._in_task(self._runner.advance([job]))
                    if job.done:
                        return job.verdict()
                    await asyncio.sleep(job.due - time.monotonic())
            except asyncio.CancelledError:
                await self._abandon([job])
                raise
        raise InterruptedError("the processor was closed")

    async def check(self) -> None:
        """Raises unless the database accepts a claim. The trial claim is rolled back."""
        async with self._state.get().lock:
            await self._in_task(self._runner.check())

    async def close(self) -> None:
        """Cancels a running retry, which costs no attempt, and closes the processor's own connections."""
        state = self._state.get()
        state.runtime.ended = True
        await self._cancel(lambda: cast(list[asyncio.Task[Any]], state.retries.workers()))
        if tasks := list(state.runtime.background):
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=1)  # A stuck handler may ignore its cancellation.
        if isinstance(state.database, Pool):
            await state.database.close()

    @property
    def _runner(self) -> Runner:
        return self._state.get().runner

    @property
    def _runtime(self) -> _Tasks:
        return self._state.get().runtime

    @property
    def _retries(self) -> Retries:
        return self._state.get().retries

    async def _in_task[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Runs attempts in a task of their own, so that they can tell the caller's cancellation."""
        task = asyncio.create_task(work)
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            await self._cancel(lambda: [task])
            raise

    async def _cancel(self, workers: Callable[[], Collection[asyncio.Task[Any]]]) -> None:
        """Cancels the tasks that run attempts, without counting that as a failure, and waits for them.

        It asks for the tasks repeatedly, because one that ignores its cancellation is replaced in the end.
        """
        if all(task.done() for task in workers()):
            return
        self._runtime.cancellations += 1
        try:
            patrol, committing = self._runner.calls.patrol, set()
            try:
                await patrol.finish_commits()
                committing = {watch.caller for watch in patrol.commits()}
            finally:
                for task in set(workers()) - committing:
                    task.cancel()
            while tasks := [task for task in workers() if not task.done()]:
                await asyncio.wait([asyncio.gather(*tasks, return_exceptions=True)], timeout=0.5)
        finally:
            self._runtime.cancellations -= 1

    async def _abandon(self, jobs: list[Job]) -> None:
        await self._runtime.clean_up(self._runner.abandon(jobs))


class _State:
    """The parts of a processor that a forked process must not share."""

    def __init__(self, database: AsyncDatabase, runtime: _Tasks, runner: Runner) -> None:
        self.database = database
        self.runtime = runtime
        self.runner = runner
        self.retries = Retries(runner)
        self.lock = asyncio.Lock()


class _Tasks(Runtime):
    idle_timeout = 20

    def __init__(self) -> None:
        self.background: set[asyncio.Task[None]] = set()
        #: How many callers are cancelling their attempts. `Task.cancelling` cannot tell, because it also
        #: counts the cancellations by the patrol and by a handler.
        self.cancellations = 0
        self.ended = False
        #: Background tasks must not inherit the span or the variables of the call that happens to start them.
        self.context = copy_context()

    def is_stopping(self) -> bool:
        return self.cancellations > 0

    def has_ended(self) -> bool:
        return self.ended

    async def supervise(self, work: Work) -> BaseException | None:
        # A handler or a callback can cancel the task in which it runs.
        (error,) = await asyncio.gather(work(), return_exceptions=True)
        return error

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def clean_up(self, work: Awaitable[object]) -> None:
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(work, 5)

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def spawn(self, name: str, work: Work) -> asyncio.Task[None]:
        task = asyncio.create_task(work(), name=name, context=self.context.copy())
        self.background.add(task)
        task.add_done_callback(self.background.discard)
        return task

    def caller(self) -> object:
        return asyncio.current_task()

    def interrupt(self, watch: Watch) -> bool:
        if watch.phase == "commit":  # See `Patrol.finish_commits`.
            return False
        watch.cancellations += 1
        return bool(watch.caller.cancel())
