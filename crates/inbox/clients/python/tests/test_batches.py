"""The checks between the handlers of a batch, and what is left of one that fails. Needs DATABASE_URL."""

import asyncio
import threading
import time
import unittest
from collections.abc import Callable
from contextlib import closing
from typing import Any
from unittest.mock import Mock, patch

import psycopg
from manual import AnyHandler, Manual
from test_adapters import URL, is_committed, message

from postrider import Message, aio
from postrider._database.sql import CHECK_BATCH
from postrider._deadlines.watch import Watch
from postrider._handling import transaction
from postrider._handling.job import Job

REPLACE = "rollback and chain"


def run_batch(handler: AnyHandler, **options: Any) -> list[Job]:
    jobs = [Job(message()) for _ in range(3)]
    with closing(Manual(message().id, URL, **options)) as processor:
        processor.advance(jobs, handler)
    return jobs


class Checks(unittest.TestCase):
    def setUp(self) -> None:
        self.enterContext(patch.object(transaction, "_LONGEST_UNCHECKED", 600))
        self.fetch = self.enterContext(patch.object(Watch, "fetch", autospec=True, side_effect=Watch.fetch))

    def checks_in(self, jobs: list[Job]) -> int:
        self.assertEqual([job.step.outcome for job in jobs], ["process"] * 3)
        count = sum(call.args[1] == CHECK_BATCH for call in self.fetch.call_args_list)
        self.fetch.reset_mock()
        return count

    def test_only_plain_statements_need_no_check(self) -> None:
        for text, checks in {
            "select 1": 0,
            "\n\tWITH\none as (select 1) table one": 0,
            "select 1; select 2": 3,
            "savepoint one": 3,
            "/* select */ savepoint one": 3,
        }.items():

            def handler(_: Message, database: Any, text: str = text) -> None:
                database.execute(text).close()
                database.cursor().execute(text)

            with self.subTest(text):
                self.assertEqual(self.checks_in(run_batch(handler)), checks)

    def test_asyncio_omits_the_same_checks(self) -> None:
        async def run(text: str) -> list[Job]:
            jobs, processor = [Job(message()) for _ in range(3)], Manual("c", URL, api=aio)
            await processor.advance(jobs, lambda _, database: database.execute(text))
            await processor.close()
            return jobs

        self.assertEqual([self.checks_in(asyncio.run(run(it))) for it in ("select 1", "savepoint a")], [0, 3])

    def test_slow_handlers_do_not_share_the_idle_timeout(self) -> None:
        with patch.object(transaction, "_LONGEST_UNCHECKED", 0.01):
            self.assertEqual(self.checks_in(run_batch(lambda *_: time.sleep(0.02))), 3)

    def test_later_handlers_are_checked_once_one_has_taken_the_raw_connection(self) -> None:
        kept: list[object] = []

        def handler(_: Message, database: Any) -> None:
            if not kept:
                kept.append(database.pgconn)

        self.assertEqual(self.checks_in(run_batch(handler)), 3)

    def test_no_handler_follows_one_that_has_replaced_the_transaction(self) -> None:
        ways: dict[str, Callable[[Any], object]] = {
            "execute": lambda it: it.execute(REPLACE),
            "two statements": lambda it: it.execute(f"select 1; {REPLACE}"),
            "bytes": lambda it: it.execute(REPLACE.encode()),
            "template": lambda it: it.execute(t"rollback and chain"),
            "executemany": lambda it: it.cursor().executemany(REPLACE, [()]),
            "another cursor": lambda it: psycopg.ClientCursor(it).execute(REPLACE),
            "rollback": lambda it: it.rollback(),
            "libpq": lambda it: it.pgconn.exec_(REPLACE.encode()),
            "libpq through info": lambda it: it.info.pgconn.exec_(REPLACE.encode()),
        }
        for name, send in ways.items():
            handler = Mock(side_effect=lambda _, database, send=send: send(database))
            with self.subTest(name), self.assertLogs("postrider", "ERROR"):
                jobs = run_batch(handler)
                self.assertEqual((handler.call_count, jobs[0].step.cause.kind), (1, "poison"))


class Endings(unittest.TestCase):
    def test_only_the_message_whose_handler_has_failed_goes_singly(self) -> None:
        divisors = iter([1, 0])
        with self.assertLogs("postrider", "WARNING"):
            jobs = run_batch(lambda _, database: database.execute("select 1 / %s", [next(divisors)]))
        self.assertEqual([job.tried for job in jobs], [False, True, False])

    def test_a_shutdown_commits_a_batch_only_after_its_last_handler(self) -> None:
        self.assertEqual([self.committed_if_stopped_in(number) for number in (2, 3)], [0, 3])

    def committed_if_stopped_in(self, number: int) -> int:
        stop, calls = threading.Event(), list[Message]()

        def handler(handled: Message, _: object) -> None:
            calls.append(handled)
            if len(calls) == number:
                stop.set()

        jobs = run_batch(handler, stop=stop)
        self.assertEqual(len(calls), number)
        return sum(is_committed(job.message) for job in jobs)
