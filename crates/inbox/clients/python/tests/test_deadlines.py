"""Needs DATABASE_URL: a fresh database with the outbox and the inbox."""

import asyncio
import logging
import os
import threading
import time
import unittest
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any
from unittest.mock import patch

import psycopg
from manual import Manual
from proxy import Proxy
from subjects import KINDS, Subject, for_each
from test_adapters import URL, message, sql

from postrider import Limits, Message, Transaction
from postrider._database.adapters import Pool

SQLALCHEMY = ("sqlalchemy", "asyncpg", "sqlalchemy asyncio")


@contextmanager
def impatient(kind: str, url: str = URL, **options: Any) -> Iterator[Subject]:
    """A subject that has handled one message, and then has a short deadline.

    It keeps its statement timeout, because a short one would cancel healthy statements on a busy machine.
    """
    with Subject(kind, url, **options) as subject:
        assert subject.process() == "process"
        subject.processor.runner.calls.patrol.deadline = 1.5
        yield subject


@patch.multiple("postrider._deadlines.patrol", TICK=0.1, GRACE=1, _ASK_EVERY=0.2)
@patch.dict(os.environ, PGSSLMODE="disable")
class Deadlines(unittest.TestCase):
    def setUp(self) -> None:
        logging.disable()
        self.addCleanup(logging.disable, logging.NOTSET)

    def expect_recovery(self, at: bytes, kinds: Any = KINDS, lingers: bool = True, **options: Any) -> None:
        def check(kind: str) -> None:
            with closing(Proxy(URL)) as proxy, impatient(kind, proxy.url, **options) as it:
                if kind in SQLALCHEMY:
                    for idle in [it.finish(it.engine.connect()) for _ in range(4)]:
                        it.finish(idle.close())
                status = it.processor.runner.reporter.status
                proxy.cut_at, proxy.lingers = at, lingers
                with patch.object(status, "_set", wraps=status._set) as reported:
                    # A failed attempt would have deferred the message.
                    self.assertEqual(it.process("select 'in the handler'"), "process")
                self.assertEqual(proxy.cuts, 1)
                self.assertEqual({call.args[1] for call in reported.call_args_list}, {"database"})
                self.assertLessEqual(proxy.used_while_silent, 2, "only the attempt and a question may wait")

        for_each(self, check, kinds)

    def test_silence_of_idle_connections(self) -> None:
        self.expect_recovery(b"\0")

    def test_silence_during_the_check_of_a_pool(self) -> None:
        self.expect_recovery(b"\0", SQLALCHEMY, pool_pre_ping=True)

    def test_silence_at_the_commit(self) -> None:
        # asyncpg has prepared this statement, and sends only its name.
        self.expect_recovery(b"close postrider_guard", [it for it in KINDS if it != "asyncpg"], lingers=False)

    def test_silence_in_a_handler_ends_at_its_time_limit(self) -> None:
        def check(kind: str) -> None:
            with closing(Proxy(URL)) as proxy, impatient(kind, proxy.url, handler_timeout=2) as subject:
                proxy.cut_at, proxy.lingers = b"in the handler", False
                # If another silent connection is met first, the outage explains the timeout.
                self.assertIn(subject.process("select 'in the handler'"), ("deferred", "process"))
                self.assertEqual((proxy.cuts, subject.process()), (1, "process"))

        for_each(self, check)

    def test_the_deadline_without_a_statement_timeout(self) -> None:
        with Subject("psycopg", timeout=0) as subject:
            self.assertEqual(subject.processor.runner.calls.patrol.deadline, 61)

    def test_a_handler_may_take_longer_than_the_deadline(self) -> None:
        def check(kind: str) -> None:
            with impatient(kind) as subject:
                outcome = subject.process("set local statement_timeout = 0", "select pg_sleep(2.5)")
                self.assertEqual(outcome, "process")

        for_each(self, check)

    def test_a_message_that_a_hung_handler_holds_is_stored(self) -> None:
        with Subject("psycopg", timeout=0.5) as subject, psycopg.connect(URL) as hung:
            held = Message("E-1", b"", redelivered=True)
            hung.execute("select postrider.inbox_claim(%s, 'E-1')", [subject.consumer])
            self.assertEqual(subject.processor.process(held, lambda *_: None), "deferred")
            self.assertNotEqual(subject.processor.runner.reporter.status.reason, "database")

    def test_a_shutdown_ends_a_wait_about_which_there_is_no_evidence(self) -> None:
        pool = {"pool_size": 1, "max_overflow": 0, "pool_timeout": 0.1}
        with closing(Proxy(URL)) as proxy, impatient("sqlalchemy", proxy.url, **pool) as subject:
            proxy.cut_at = b"close postrider_guard"
            self.assertRaises(
                InterruptedError, subject.process, then=lambda _: subject.processor.real._runtime.ended.set()
            )

    def test_a_cancellation_is_not_passed_on_to_a_commit(self) -> None:
        slow_commit = """
            create temporary table slow (id int);
            create function pg_temp.wait() returns trigger language plpgsql as
                'begin perform pg_advisory_xact_lock(7); return null; end';
            create constraint trigger wait after insert on slow initially deferred
                for each row execute function pg_temp.wait();
            insert into slow values (1)"""
        waiting = "select count(*) from pg_stat_activity where %s = any (pg_blocking_pids(pid))"
        with Subject("asyncio") as it, psycopg.connect(URL) as blocker:
            blocker.execute("select pg_advisory_xact_lock(7)")
            task = it.loop.create_task(it.processor.process(message(), lambda _, db: db.execute(slow_commit)))
            while not (task.done() or sql(waiting, blocker.info.backend_pid)):
                it.finish(asyncio.sleep(0.05))
            task.cancel()
            self.assertRaises(asyncio.CancelledError, it.finish, task)
            self.assertEqual(sql(waiting, blocker.info.backend_pid), 1)

    def test_a_wait_that_cannot_be_ended_gives_up_the_subscription_until_it_ends(self) -> None:
        connected = threading.Event()

        class Hanging(Pool):
            @contextmanager
            def transaction(self) -> Iterator[Transaction]:
                connected.wait(60)
                with super().transaction() as transaction:
                    yield transaction

        with closing(Manual("c", limits=Limits(statement_timeout=0.5), database=Hanging(URL))) as processor:
            runner = processor.runner
            thread = threading.Thread(target=processor.process, args=(message(), lambda *_: None))
            thread.start()
            with self.assertRaisesRegex(TimeoutError, "left to other consumers"):
                while thread.is_alive():
                    runner.calls.patrol.raise_if_unable()
                    time.sleep(0.05)
            self.assertEqual(runner.reporter.status.reason, "database")
            connected.set()
            thread.join()
            processor.check()
            self.assertNotEqual(runner.reporter.status.reason, "database")
