"""A handler that exceeds its time limit has failed. Needs DATABASE_URL, as test_adapters.py does."""

import asyncio
import threading
import time
from contextlib import closing, suppress
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import psycopg
from django.db import transaction
from subjects import Subject, for_each
from test_adapters import URL, message, sql
from test_commits import Handwritten, Quiet, stored_errors
from test_failed_handlers import count_lines, insert_line, setUpModule  # noqa: F401

from postrider import Limits, Message, Processor, aio

TIMEOUT = "TimeoutError: the handler has not returned within 2 s: raise handler_timeout if it needs longer"


def wait_for(query: str, *parameters: object) -> None:
    for _ in range(1200):
        if sql(query, *parameters):
            return
        time.sleep(0.05)
    raise TimeoutError(query)


class TimeLimit(Quiet):
    def test_a_call_that_returns_too_late_cannot_commit(self) -> None:
        def check(kind: str) -> None:
            with Subject(kind, handler_timeout=2) as subject:
                pause = asyncio.sleep if subject.api is aio else time.sleep
                outcome = subject.process(insert_line(subject.consumer), then=lambda _: pause(3))
                self.assertEqual((outcome, subject.process()), ("deferred", "process"))
                self.assertEqual(
                    (stored_errors(subject.consumer), count_lines(subject.consumer)), (TIMEOUT, 0)
                )

        for_each(self, check)

    def test_a_running_statement_ends_with_its_handler(self) -> None:
        def check(kind: str) -> None:
            with Subject(kind, handler_timeout=2) as subject:
                query = f"select pg_sleep(600), '{subject.consumer}'"
                self.assertEqual(subject.process("set local statement_timeout = 0", query), "deferred")
                self.assertEqual(stored_errors(subject.consumer), TIMEOUT)
                wait_for("select count(*) = 0 from pg_stat_activity where query = %s", query)

        for_each(self, check)

    def test_a_blocked_event_loop_does_not_hide_a_timeout(self) -> None:
        with Subject("asyncio", handler_timeout=2) as subject:

            async def block(_: object) -> None:
                time.sleep(2.1)  # noqa: ASYNC251

            self.assertEqual(subject.process(then=block), "deferred")
            self.assertEqual(stored_errors(subject.consumer), TIMEOUT)

    def test_the_timeout_of_the_server_is_a_failure_and_no_outage(self) -> None:
        def idle(database: Any) -> None:
            wait_for("select count(*) = 0 from pg_stat_activity where pid = %s", database.info.backend_pid)
            database.execute("select 1")

        with Subject("psycopg") as subject:
            shorter = "set local idle_in_transaction_session_timeout = 50"
            self.assertEqual(subject.process(shorter, then=idle), "deferred")
            self.assertIn("raise handler_timeout", stored_errors(subject.consumer))

    def test_an_adapter_that_hides_its_connection_commits_nothing_either(self) -> None:
        owner = str(uuid4())

        def late(_: Message, __: object) -> None:
            connection.execute(insert_line(owner))
            time.sleep(2.6)

        with psycopg.connect(URL, autocommit=True) as connection:
            adapter = Handwritten(connection)
            with (
                patch.object(adapter, "for_handler", suppress),
                patch.object(Processor, "start"),
                closing(Processor(owner, late, limits=Limits(1, handler_timeout=2), database=adapter)) as it,
            ):
                self.assertEqual(it.process(message()), "deferred")
        self.assertEqual((stored_errors(owner), count_lines(owner)), (TIMEOUT, 0))

    def test_a_hook_that_hangs_makes_the_loop_unready(self) -> None:
        with Subject("django", handler_timeout=2) as subject:
            status = subject.processor.runner.reporter.status
            status._clear("subscription")
            reasons = []

            def hook() -> None:
                end = time.monotonic() + 60
                while status.ready and time.monotonic() < end:
                    time.sleep(0.05)
                reasons.append(status.reason)

            outcome = subject.process(then=lambda _: transaction.on_commit(hook, subject.alias))
            self.assertEqual((outcome, reasons, status.reason), ("process", ["stuck"], None))

    def test_a_bad_limit_is_refused(self) -> None:
        for seconds in (0, -1, float("inf"), float("nan")):
            self.assertRaisesRegex(ValueError, "handler_timeout", Limits, handler_timeout=seconds)


class OwnRetries(Quiet):
    """The first call fails, the second hangs, and the third succeeds."""

    def setUp(self) -> None:
        super().setUp()
        self.consumer, self.calls = str(uuid4()), 0
        self.limits = Limits(attempts=1, handler_timeout=2)

    def expect_one_effect(self) -> None:
        wait_for("select count(*) = 0 from postrider.inbox_deferred where consumer = %s", self.consumer)
        self.assertEqual((self.calls, count_lines(self.consumer)), (3, 1))

    def test_a_thread_runs_them_from_the_start(self) -> None:
        release = threading.Event()
        self.addCleanup(release.set)

        def handle(_: Message, database: Any) -> None:
            self.calls += 1
            database.execute(insert_line(self.consumer))
            if self.calls == 1:
                raise RuntimeError("not yet")
            if self.calls == 2:
                release.wait()

        with closing(Processor(self.consumer, handle, URL, self.limits)) as earlier:
            self.assertEqual(earlier.process(message()), "deferred")
        self.assertRaises(InterruptedError, earlier.process, message())
        with closing(Processor(self.consumer, handle, URL, self.limits)) as processor:
            processor.start()
            self.expect_one_effect()

    def test_a_task_runs_them_after_the_first_message(self) -> None:
        async def handle(_: Message, database: Any) -> None:
            self.calls += 1
            await database.execute(insert_line(self.consumer))
            if self.calls == 1:
                raise RuntimeError("not yet")
            if self.calls == 2:
                await asyncio.Event().wait()

        async def run() -> None:
            processor = aio.Processor(self.consumer, handle, URL, self.limits)
            self.assertEqual(await processor.process(message()), "deferred")
            await asyncio.to_thread(self.expect_one_effect)
            await processor.close()
            self.assertEqual(len(asyncio.all_tasks()), 1)

        asyncio.run(run())

    def test_a_url_in_place_of_the_handler_is_refused(self) -> None:
        for processor in (Processor, aio.Processor):
            self.assertRaisesRegex(TypeError, "must be the handler", processor, "c", URL)
