"""A message is acknowledged only after a real commit. Needs DATABASE_URL, as test_adapters.py does."""

import json
import logging
import unittest
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch
from uuid import uuid4

import psycopg
from django.db import connections
from django.test import TestCase as DjangoTestCase
from manual import Manual
from sqlalchemy import event
from subjects import KINDS, Subject, for_each
from test_adapters import ONCE, URL, is_committed, message, sql

import postrider.django

TABLE = json.loads((Path(__file__).resolve().parents[3] / "tests/commits.json").read_text())
ADAPTERS = [kind for kind in KINDS if kind not in ("psycopg", "asyncio")]


def spoil(driver: Any, statements: list[str]) -> None:
    """Takes the statements from the list and runs them, ignoring their errors."""
    while statements:
        with suppress(Exception):
            driver.cursor().execute(statements.pop(0))


def spoil_commits(subject: Subject, statements: list[str]) -> None:
    """Has the ORM run whatever is in the list just before it sends a COMMIT."""
    if "django" in subject.kind:
        connection = connections[subject.alias]
        commit = connection.commit

        def spoil_and_commit() -> None:
            spoil(connection.connection, statements)
            commit()

        connection.commit = spoil_and_commit
    else:
        engine = getattr(subject.engine, "sync_engine", subject.engine)
        event.listen(engine, "commit", lambda it: spoil(it.connection, statements))


def stored_errors(consumer: str) -> Any:
    query = "select string_agg(last_error, ', ' order by number) from postrider.inbox_deferred"
    return sql(f"{query} where consumer = %s", consumer)


class Handwritten:
    """An application's own adapter, which has a single connection and knows nothing about the proof."""

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        self.connection = connection
        self.before_commit: list[str] = []
        self.refuses_question = False

    @contextmanager
    def transaction(self) -> Iterator[Handwritten]:
        with self.connection.transaction():
            yield self
            spoil(self.connection, self.before_commit)

    def fetch(self, query: str, parameters: Sequence[object], setup: Sequence[str] = ()) -> Any:
        if self.refuses_question and "pg_xact_status" in query:
            raise psycopg.errors.InsufficientPrivilege
        for statement in setup:
            self.connection.execute(statement)
        cursor = self.connection.execute(query, parameters)
        return cursor.fetchall()[0][0] if cursor.description else None

    def autocommits(self) -> bool:
        return False

    def for_handler(self) -> Any:
        return nullcontext(self.connection)

    def release(self) -> None:
        pass


class Quiet(unittest.TestCase):
    def setUp(self) -> None:
        logging.getLogger("postrider").addHandler(silent := logging.NullHandler())
        self.addCleanup(logging.getLogger("postrider").removeHandler, silent)


class OurAdapters(Quiet):
    def test_a_commit_that_was_a_rollback_is_a_failure_and_runs_no_hook(self) -> None:
        def check(kind: str) -> None:
            statements: list[str] = []
            hooks: list[str] = []

            def add_hook(database: Any) -> Any:
                if "django" in kind:
                    return database.on_commit(lambda: hooks.append(kind))
                session = getattr(database, "sync_session", database)
                event.listen(session, "after_commit", lambda _: hooks.append(kind))
                return subject.execute(database, "select 1")

            with Subject(kind) as subject:
                spoil_commits(subject, statements)
                for count, case in enumerate(TABLE["spoilers"], 1):
                    statements += case["statements"]
                    self.assertEqual((subject.process(then=add_hook), hooks), ("deferred", []), case["name"])
                    self.assertEqual(stored_errors(subject.consumer).count("instead of committing"), count)
                self.assertEqual((subject.process(then=add_hook), hooks), ("process", [kind]))

        for_each(self, check, ADAPTERS)

    def test_a_message_is_stored_again_if_that_commit_was_a_rollback(self) -> None:
        def check(kind: str) -> None:
            with Subject(kind) as subject:
                spoil_commits(subject, statements := ["close forgotten"])
                self.assertEqual((subject.process("select 1 / 0"), statements), ("deferred", []))
                self.assertIn("division by zero", stored_errors(subject.consumer) or "")

        for_each(self, check, ADAPTERS)


class InDjangoTest(Quiet, DjangoTestCase):  # type: ignore[misc]
    def test_a_processor_works_in_the_transaction_of_the_test(self) -> None:
        self.addClassCleanup(connections.close_all)
        with closing(Manual("c", limits=ONCE, database=postrider.django.Database())) as processor:
            with self.captureOnCommitCallbacks() as hooks:
                self.assertEqual(processor.process(handled := message(), lambda *_: None), "process")
            self.assertEqual(processor.process(message(), lambda *_: 1 / 0), "deferred")
            self.assertEqual(processor.process(handled, lambda *_: None), "duplicate")
        self.assertEqual((hooks, is_committed(handled)), ([], False))


class OtherAdapters(Quiet):
    def setUp(self) -> None:
        super().setUp()
        self.adapter = Handwritten(psycopg.connect(URL, autocommit=True))
        self.addCleanup(self.adapter.connection.close)
        self.consumer = str(uuid4())
        self.processor = Manual(self.consumer, None, ONCE, database=self.adapter, retry_for=timedelta(days=1))
        self.addCleanup(self.processor.close)

    def test_a_commit_that_was_a_rollback_is_a_failure(self) -> None:
        for count, case in enumerate(TABLE["spoilers"], 1):
            self.adapter.before_commit += case["statements"]
            self.assertEqual(self.processor.process(message(), lambda *_: None), "deferred", case["name"])
            self.assertEqual(stored_errors(self.consumer).count("instead of committing"), count)

    def test_the_next_claim_decides_if_the_question_fails(self) -> None:
        self.adapter.refuses_question = True
        for spoiler, expected_calls in (([], 1), (["select 1 / 0"], 2)):
            self.adapter.before_commit, handler = spoiler, Mock(return_value=None)
            self.assertEqual(self.processor.process(handled := message(), handler), "duplicate")
            self.assertEqual((handler.call_count, is_committed(handled)), (expected_calls, True))
        self.assertIsNone(stored_errors(self.consumer))

    def test_an_adapter_works_in_the_transaction_of_a_test(self) -> None:
        with self.adapter.connection.transaction(force_rollback=True):
            self.assertEqual(self.processor.process(message(), lambda *_: None), "process")
            self.assertEqual(self.processor.process(message(), lambda *_: 1 / 0), "deferred")

    def test_an_adapter_cannot_hide_a_failure(self) -> None:
        transaction = self.adapter.transaction

        @contextmanager
        def swallowing() -> Iterator[Handwritten]:
            with suppress(Exception), transaction() as opened:
                yield opened

        with patch.object(self.adapter, "transaction", swallowing):
            self.assertEqual(self.processor.process(message(), lambda *_: 1 / 0), "deferred")
        self.assertIn("ZeroDivisionError", stored_errors(self.consumer))


class UnfinishedHandlers(Quiet):
    def test_a_handler_that_returns_a_coroutine_has_failed(self) -> None:
        async def handler(_: object, database: Any) -> Any:
            return database.execute("select 1")

        with Subject("asyncio") as subject:
            self.assertEqual(subject.finish(subject.processor.process(message(), handler)), "deferred")
            self.assertIn("returned a coroutine", stored_errors(subject.consumer))
