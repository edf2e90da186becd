"""How the library behaves inside an application. Needs DATABASE_URL, as test_adapters.py does."""

import asyncio
import logging
import os
import unittest
from base64 import b64encode
from contextlib import closing
from functools import partial
from typing import Any, NoReturn
from uuid import uuid4

import psycopg
from manual import Manual
from opentelemetry.sdk.trace import TracerProvider
from sqlalchemy import event, make_url
from subjects import KINDS, Subject, for_each
from test_adapters import URL, message, sql

import postrider
from postrider import testing

RECORD_STATEMENTS = """
    create table seen (query text);
    create function record() returns trigger language plpgsql as $$
        begin insert into public.seen values (current_query()); return null; end $$;
    create trigger record after insert or update on postrider.inbox execute function record();
    create trigger record after insert or update on postrider.inbox_deferred execute function record();
    create trigger record after insert on postrider.outbox execute function record()"""


def throw(error: BaseException, *_: object) -> NoReturn:
    raise error


class StrangeError(Exception):
    def __getattr__(self, name: str) -> Any:
        raise AttributeError(name) if name.startswith("_") else KeyError(name)


class Applications(unittest.TestCase):
    def setUp(self) -> None:
        logging.getLogger("postrider").addHandler(silent := logging.NullHandler())
        self.addCleanup(logging.getLogger("postrider").removeHandler, silent)

    def test_a_forked_process_opens_its_own_connection(self) -> None:
        mark = "select set_config('test.owner', 'parent', false)"
        unmarked = "select 1 / (current_setting('test.owner', true) is null)::int"
        for kind in KINDS:
            with self.subTest(kind), Subject(kind) as subject:
                for _ in range(3):
                    subject.process(mark)
                if not (child := os.fork()):
                    outcome = None
                    try:
                        subject.loop = asyncio.new_event_loop()
                        outcome = subject.process(unmarked)
                        subject.finish(subject.processor.close())
                    finally:
                        os._exit(outcome != "process")
                self.assertEqual(os.waitpid(child, 0)[1], 0)
                with self.assertNoLogs("postrider", "WARNING"):
                    self.assertEqual(subject.process(), "process")

    def test_bodies_payloads_and_errors_are_not_in_the_text_of_statements(self) -> None:
        admin, name = psycopg.connect(URL, autocommit=True), f"bound_{uuid4().hex}"
        self.addCleanup(admin.close)
        admin.execute(f"create database {name}")
        self.addCleanup(admin.execute, f"drop database {name} with (force)")
        url = make_url(URL).set(database=name).render_as_string(hide_password=False)
        testing.install(url)
        fail = partial(throw, RuntimeError("secret"))
        with psycopg.connect(url, autocommit=True, cursor_factory=psycopg.ClientCursor) as database:
            database.execute(RECORD_STATEMENTS)

            def check(kind: str) -> None:
                with Subject(kind, url) as it:
                    self.assertEqual(
                        it.process(then=lambda db: it.api.emit(db, "a", 1, "b", "secret")), "process"
                    )
                    self.assertEqual(it.process(then=fail, body=b"secret"), "deferred")
                    due = (
                        "update postrider.inbox_deferred set due_at = now(), attempts = 9 where consumer = %s"
                    )
                    database.execute(due, [it.consumer])
                    self.assertEqual(it.finish(it.processor.run_due(fail)), 1)

            for_each(self, check)
            with database.transaction():
                postrider.emit(database, "a", 1, "b", "secret")
            postrider.begin(database, "c", message()).fail(database, RuntimeError("secret"))
            seen = str(database.execute("select distinct query from seen").fetchall())
        for function in ("emit", "inbox_defer", "inbox_settle", "inbox_fail"):
            self.assertIn(f"postrider.{function}(", seen)
        self.assertNotRegex(seen, f"secret|{b64encode(b'secret').decode()}")

    def test_an_error_of_any_type_is_a_failure_of_its_message(self) -> None:
        def check(kind: str) -> None:
            caused = RuntimeError()
            caused.__cause__ = KeyboardInterrupt()
            types = (
                BaseException,
                GeneratorExit,
                asyncio.CancelledError,
                StopIteration,
                TimeoutError,
                StrangeError,
                type("PanicException", (BaseException,), {}),
            )
            with Subject(kind) as subject:
                for error in (caused, *(it() for it in types)):
                    subject.on_outcome = partial(throw, error)
                    self.assertEqual(subject.process(then=partial(throw, error)), "deferred", repr(error))
                self.assertEqual(subject.process(), "process")

        for_each(self, check)

    def test_a_request_to_exit_is_passed_on(self) -> None:
        class Shutdown(BaseException):
            pass

        with Subject("psycopg") as subject:
            for kind in (SystemExit, KeyboardInterrupt, Shutdown):
                self.assertRaises(kind, subject.process, then=partial(throw, kind()))

    def test_only_the_standard_requests_to_exit_cost_no_attempt(self) -> None:
        class Shutdown(BaseException):
            pass

        for kind, attempts in ((SystemExit, []), (KeyboardInterrupt, []), (Shutdown, [(1, "Shutdown")])):
            with self.subTest(kind.__name__), Subject("psycopg") as subject, psycopg.connect(URL) as database:
                self.assertRaises(kind, subject.process, then=partial(throw, kind()))
                query = "select attempts, last_error from postrider.inbox_deferred where consumer = %s"
                self.assertEqual(database.execute(query, [subject.consumer]).fetchall(), attempts)

    def test_looking_for_retries_makes_no_spans(self) -> None:
        def check(kind: str) -> None:
            tracer = TracerProvider().get_tracer("instrumentation")
            recorded: set[bool] = set()
            with Subject(kind) as subject:
                engine = getattr(subject.engine, "sync_engine", subject.engine)
                for name in ("engine_connect", "before_cursor_execute"):
                    event.listen(
                        engine, name, lambda *_: recorded.add(tracer.start_span("sql").is_recording())
                    )
                subject.process("select 1")
                self.assertIn(True, recorded)
                recorded.clear()
                subject.finish(subject.processor.run_due(print))
                self.assertEqual(recorded, {False})

        for_each(self, check, ("sqlalchemy", "asyncpg"))

    def test_stranded_messages_are_reported_once(self) -> None:
        with Subject("psycopg") as subject, closing(Manual(subject.consumer, URL, queue="new")) as renamed:
            self.assertEqual(subject.process("select 1 / 0"), "deferred")
            with self.assertLogs("postrider", "WARNING") as logs:
                renamed.run_due(print)
                renamed.check()
        expected = sql("select postrider.inbox_stranded(%s, 'new')", subject.consumer)
        self.assertEqual([record.getMessage() for record in logs.records], [expected])

    def test_a_read_only_default_is_not_taken_for_a_standby(self) -> None:
        with Subject(
            "sqlalchemy", connect_args={"options": "-c default_transaction_read_only=on"}
        ) as subject:
            self.assertEqual(subject.process(), "process")
