"""Needs DATABASE_URL: a fresh database with the outbox and the inbox."""

import asyncio
import os
import subprocess
import sys
import tempfile
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import django
import psycopg
from django.conf import settings
from django.db import connections, transaction
from manual import Manual, failure_of
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import create_engine, event, make_url, text
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import postrider
import postrider.aio.sqlalchemy
import postrider.django
import postrider.sqlalchemy
from postrider import Limits, Message, aio
from postrider._handling.job import Job

URL = os.environ["DATABASE_URL"]
ENGINE_URL = make_url(URL).set(drivername="postgresql+psycopg")
ONCE = Limits(attempts=1)


def django_database(**options: object) -> dict[str, object]:
    login = conninfo_to_dict(URL)
    return {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": login.pop("dbname"),
        "OPTIONS": login | options,
    }


settings.configure(
    DATABASES={
        "default": django_database(),
        "second": django_database() | {"CONN_MAX_AGE": None},
        "serializable": django_database(isolation_level=psycopg.IsolationLevel.SERIALIZABLE),
        "pooled": django_database(pool={"min_size": 1, "max_size": 1}),
    }
)
django.setup()


def message() -> Message:
    return Message(str(uuid4()), b"")


def fail(processor: Manual, handler: postrider.Handler) -> str:
    """Processes a message whose handler fails, and returns the stored reason and error."""
    processor.process(sent := message(), handler)
    return failure_of(sent)


def sql(query: str, *parameters: object) -> Any:
    with psycopg.connect(URL) as connection:
        return connection.execute(query, parameters).fetchall()[0][0]


def is_committed(handled: Message) -> bool:
    query = "select count(*) = 1 from postrider.inbox where message_id = %s and status = 'completed'"
    return bool(sql(query, handled.id))


def django_sql(alias: str, query: str) -> Any:
    with connections[alias].cursor() as cursor:
        cursor.execute(query)
        return cursor.fetchone()[0]


def writes(api: Any, target: object) -> list[Callable[[], Any]]:
    return [
        partial(api.claim, target, "c", message()),
        partial(api.emit, target, "order", 1, "placed", {}),
        partial(api.schedule, target, "order", 1, "late", {}, timedelta(hours=1)),
        partial(api.cancel, target, uuid4()),
        partial(api.cancel_timer, target, "order", 1, "late"),
    ]


class Hooks(unittest.TestCase):
    def check(
        self, database: postrider.Database, register: Callable[[Any, Callable[..., None]], object]
    ) -> None:
        """Hooks run after the real commit, and one that fails affects no other message, in a batch or not."""
        for size in (1, 4):
            jobs = [Job(message()) for _ in range(4)]
            seen: list[bool] = []

            def hook(seen: list[bool], handled: Message, *_: object) -> None:
                seen.append(is_committed(handled))
                if len(seen) == 2:
                    raise RuntimeError("the hook failed")

            def handler(handled: Message, argument: Any, seen: list[bool] = seen) -> None:
                register(argument, partial(hook, seen, handled))

            with self.assertLogs("postrider", "ERROR") as logs:
                for start in range(0, 4, size):
                    Manual("c", database=database).advance(jobs[start : start + size], handler)
            self.assertEqual((seen, [job.step.outcome for job in jobs]), ([True] * 4, ["process"] * 4))
            self.assertIn("the hook failed", logs.output[0])

        def failing(_: Message, argument: Any) -> None:
            register(argument, lambda *_: seen.clear())
            if hasattr(argument, "flush"):
                argument.commit()  # An SQLAlchemy session commits only its savepoint.
            raise RuntimeError("the handler failed")

        self.assertIn("the handler failed", fail(Manual("c", limits=ONCE, database=database), failing))
        self.assertEqual(len(seen), 4)

    def test_emit_in_a_hook_is_refused(self) -> None:
        def emit(target: object) -> None:
            postrider.emit(target, "order", 1, "placed", {})

        engine = create_engine(ENGINE_URL)
        self.addCleanup(engine.dispose)
        self.addCleanup(connections.close_all)
        cases: list[tuple[postrider.Database, postrider.Handler, str]] = [
            (postrider.django.Database(), lambda _, it: it.on_commit(partial(emit, it)), "must commit with"),
            (
                postrider.sqlalchemy.Database(engine),
                lambda _, it: event.listen(it, "after_commit", emit),
                "has ended",
            ),
        ]
        for database, handler, refusal in cases:
            with self.assertLogs("postrider", "ERROR") as logs:
                self.assertEqual(Manual("c", database=database).process(message(), handler), "process")
            self.assertIn(refusal, logs.output[0])

    def test_django(self) -> None:
        self.addCleanup(connections.close_all)
        self.check(postrider.django.Database(), lambda _, hook: transaction.on_commit(hook))

    def test_sqlalchemy(self) -> None:
        engine = create_engine(ENGINE_URL)
        self.addCleanup(engine.dispose)
        database = postrider.sqlalchemy.Database(engine)
        self.check(database, lambda session, hook: event.listen(session, "after_commit", hook))


class Django(unittest.TestCase):
    def tearDown(self) -> None:
        connections.close_all()

    def test_the_isolation_level_is_kept(self) -> None:
        levels = []
        processor = Manual("c", database=postrider.django.Database("serializable"))
        processor.process(
            message(), lambda *_: levels.append(django_sql("serializable", "show transaction_isolation"))
        )
        self.assertEqual(levels, ["serializable"])

    def test_a_lost_connection_of_another_alias_is_replaced(self) -> None:
        sql("select pg_terminate_backend(%s, 60000)", django_sql("second", "select pg_backend_pid()"))
        processor = Manual("c", limits=Limits(attempts=2), database=postrider.django.Database())
        with self.assertLogs("postrider"):
            self.assertEqual(
                processor.process(message(), lambda *_: django_sql("second", "select 1")), "process"
            )

    def test_threads_queue_for_a_small_pool(self) -> None:
        def work(_: int) -> object:
            processor = Manual("c", database=postrider.django.Database("pooled"))
            return processor.process(message(), lambda *_: None), connections["pooled"].connection

        self.addCleanup(connections["pooled"].close_pool)
        with ThreadPoolExecutor(4) as threads:
            self.assertEqual(list(threads.map(work, range(8))), [("process", None)] * 8)

    def test_emit_needs_an_atomic_block(self) -> None:
        with self.assertRaisesRegex(RuntimeError, "emit must commit with your other writes"):
            postrider.emit(connections["default"], "order", 1, "placed", {})

    def test_installing_beside_psycopg2_gives_a_warning(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "psycopg2.py").touch()
            script = f"import sys; sys.path.append({folder!r}); import postrider"
            output = subprocess.run(
                [sys.executable, "-c", script], capture_output=True, text=True, check=True
            )
        self.assertIn("instead of psycopg2", output.stderr)


class SqlAlchemy(unittest.TestCase):
    def processor(self, level: str) -> tuple[Manual, scoped_session[Any]]:
        engine = create_engine(ENGINE_URL, isolation_level=level)
        sessions = scoped_session(sessionmaker(engine))
        self.addCleanup(engine.dispose)
        self.addCleanup(sessions.remove)
        return Manual("c", limits=ONCE, database=postrider.sqlalchemy.Database(sessions)), sessions

    def test_a_scoped_session_joins_the_transaction_at_the_level_of_its_engine(self) -> None:
        for level, expected in (("SERIALIZABLE", "serializable"), ("AUTOCOMMIT", "read committed")):
            processor, sessions = self.processor(level)
            seen: list[Any] = []

            def handler(*_: object, sessions: scoped_session[Any] = sessions, seen: list[Any] = seen) -> None:
                seen.append(postrider.emit(sessions, "order", 1, "placed", {}))
                raise RuntimeError(sessions.scalar(text("show transaction_isolation")))

            self.assertIn(expected, fail(processor, handler))
            self.assertEqual(sql("select count(*) from postrider.outbox where id = %s", *seen), 0)

    def test_a_scoped_session_stays_in_the_transaction_after_remove(self) -> None:
        processor, sessions = self.processor("READ COMMITTED")
        seen: list[Any] = []

        def handler(*_: object) -> None:
            sessions.remove()
            seen.append(postrider.emit(sessions, "order", 1, "placed", {}))
            sessions.commit()
            raise RuntimeError("the handler failed")

        self.assertIn("the handler failed", fail(processor, handler))
        self.assertEqual(sql("select count(*) from postrider.outbox where id = %s", *seen), 0)
        self.assertEqual(sessions.scalar(text("select 1")), 1)

    def test_a_claim_works_in_a_serializable_transaction(self) -> None:
        with self.processor("SERIALIZABLE")[1].begin() as begun:
            self.assertTrue(postrider.claim(begun, "c", message()))

    def test_a_transaction_that_has_ended_is_refused(self) -> None:
        engine = create_engine(ENGINE_URL)
        self.addCleanup(engine.dispose)
        with engine.connect() as connection, Session(engine) as session:
            for source in (connection, session):
                for end in ("commit", "rollback"):
                    getattr(ended := source.begin(), end)()
                    for write in writes(postrider, ended):
                        self.assertRaisesRegex(RuntimeError, "the transaction has ended", write)
                    self.assertFalse(source.in_transaction())

    def test_execution_options_end_with_their_handler(self) -> None:
        processor, _ = self.processor("READ COMMITTED")
        jobs = [Job(message()), Job(message())]
        seen: list[Any] = []

        def handler(_: Message, session: Any) -> None:
            options = {} if seen else {"schema_translate_map": {None: "acme"}}
            connection = session.connection(execution_options=options)
            seen.append("schema_translate_map" in connection.get_execution_options())

        processor.advance(jobs, handler)
        self.assertEqual(seen, [True, False])

    def test_a_handler_that_ends_the_transaction_is_stopped(self) -> None:
        processor, _ = self.processor("READ COMMITTED")
        for statement in ("commit", "rollback"):
            processor.process(
                sent := Message(statement, b""), lambda it, session: session.execute(text(it.id))
            )
            self.assertRegex(failure_of(sent), "^poison: .*committed or rolled back")

    def test_a_session_that_chooses_its_engine_joins_the_transaction(self) -> None:
        engine = create_engine(ENGINE_URL)
        self.addCleanup(engine.dispose)
        seen: list[Any] = []

        class Routing(Session):
            def get_bind(self, *_: object, **__: object) -> Any:
                return engine

        def handler(_: Message, session: Any) -> None:
            seen.append(postrider.emit(session, "order", 1, "placed", {}))
            session.commit()
            raise RuntimeError("the handler failed")

        database = postrider.sqlalchemy.Database(sessionmaker(engine, class_=Routing))
        self.assertIn("the handler failed", fail(Manual("c", limits=ONCE, database=database), handler))
        self.assertEqual(sql("select count(*) from postrider.outbox where id = %s", *seen), 0)

    def test_a_wrong_argument_is_named(self) -> None:
        engine: Any = create_engine(ENGINE_URL)
        for wrong in (engine, sessionmaker(engine), async_sessionmaker()(), connections, URL, None):
            with self.assertRaisesRegex(TypeError, "^expected .* got "):
                postrider.emit(wrong, "order", 1, "placed", {})
        with self.assertRaisesRegex(TypeError, "bound to one"):
            postrider.sqlalchemy.Database(sessionmaker())
        with self.assertRaisesRegex(TypeError, "expected postrider.django.Database"):
            Manual("c", database=engine)


class Asyncio(unittest.IsolatedAsyncioTestCase):
    async def test_a_failure_in_a_task_group_is_an_ordinary_failure(self) -> None:
        async def step() -> None:
            await asyncio.sleep(0)
            raise RuntimeError("one step failed")

        async def handler(*_: object) -> None:
            async with asyncio.TaskGroup() as group:
                group.create_task(step())

        processor = Manual("c", URL, Limits(attempts=2), api=aio)
        self.addAsyncCleanup(processor.close)
        with self.assertLogs("postrider") as logs:
            await asyncio.wait_for(processor.process(sent := message(), handler), 60)
        self.assertRegex(failure_of(sent), "^failed: ExceptionGroup")
        self.assertEqual(len(logs.output), 2)

    async def test_an_error_that_cannot_be_printed_is_an_ordinary_failure(self) -> None:
        class ApiError(Exception):
            def __str__(self) -> Any:
                return {"status": 404}

        async def handler(*_: object) -> None:
            raise ApiError

        processor = Manual("c", URL, ONCE, api=aio)
        self.addAsyncCleanup(processor.close)
        await asyncio.wait_for(processor.process(sent := message(), handler), 20)
        self.assertIn("ApiError", failure_of(sent))

    async def test_a_transaction_that_has_ended_is_refused(self) -> None:
        engine = create_async_engine(ENGINE_URL)
        self.addAsyncCleanup(engine.dispose)
        async with engine.connect() as connection, async_sessionmaker(engine)() as session:
            for source in (connection, session):
                for end in ("commit", "rollback"):
                    ended = await source.begin()
                    await aio.cancel(ended, uuid4())
                    await getattr(ended, end)()
                    for write in writes(aio, ended):
                        with self.assertRaisesRegex(RuntimeError, "the transaction has ended"):
                            await write()
                    self.assertFalse(source.in_transaction())

    async def test_a_cancellation_costs_no_attempt(self) -> None:
        started, handled = asyncio.Event(), message()

        async def handler(*_: object) -> None:
            started.set()
            await asyncio.sleep(600)

        processor = Manual("c", URL, ONCE, api=aio)
        self.addAsyncCleanup(processor.close)
        task = asyncio.create_task(processor.process(handled, handler))
        await started.wait()
        task.cancel()
        with self.assertRaises(asyncio.CancelledError):
            await task
        self.assertEqual(sql("select count(*) from postrider.inbox where message_id = %s", handled.id), 0)

    async def test_a_scoped_session_joins_the_transaction_and_ends_with_its_handler(self) -> None:
        engine = create_async_engine(ENGINE_URL, isolation_level="REPEATABLE READ")
        self.addAsyncCleanup(engine.dispose)
        sessions = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
        handled = message()
        seen: list[Any] = []

        async def handler(_: Message, session: Any) -> None:
            self.assertIs(sessions(), session)
            await aio.emit(sessions, "order", 1, "placed", {})
            seen.extend([session, await session.scalar(text("show transaction_isolation"))])
            event.listen(session.sync_session, "after_commit", lambda _: seen.append(is_committed(handled)))
            await session.commit()

        processor = Manual("c", limits=ONCE, database=postrider.aio.sqlalchemy.Database(sessions), api=aio)
        self.addAsyncCleanup(processor.close)
        await processor.process(handled, handler)
        self.assertEqual(seen[1:], ["repeatable read", True])
        with self.assertRaisesRegex(InvalidRequestError, "the handler has returned"):
            await seen[0].execute(text("select 1"))
        with self.assertRaisesRegex(TypeError, "expected an SQLAlchemy AsyncSession"):
            await aio.emit(sessionmaker()(), "order", 1, "placed", {})
