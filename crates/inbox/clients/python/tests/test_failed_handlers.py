"""Nothing that a failed handler has started reaches a later message. Needs DATABASE_URL."""

import asyncio
import gc
import threading
from collections.abc import Callable, Coroutine, Generator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import closing, suppress
from datetime import timedelta
from traceback import walk_tb
from typing import Any
from uuid import uuid4

from django.db import transaction
from manual import Manual
from sqlalchemy import StaticPool, create_engine, event, func, text
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, scoped_session, sessionmaker
from subjects import Subject, for_each
from test_adapters import ENGINE_URL, ONCE, message, sql
from test_commits import Quiet, stored_errors

import postrider.aio.sqlalchemy
import postrider.django
import postrider.sqlalchemy
from postrider import testing

DJANGO = ("django", "django pool")
ASYNC = ("asyncpg", "sqlalchemy asyncio")
FAILURE = "RuntimeError: a bad row"


class Base(DeclarativeBase):
    pass


class Line(Base):
    __tablename__ = "failed_handler_line"
    id: Mapped[int] = mapped_column(primary_key=True)
    owner: Mapped[str]


def setUpModule() -> None:
    engine = create_engine(ENGINE_URL)
    Base.metadata.create_all(engine)
    engine.dispose()


def insert_line(owner: str) -> str:
    return f"insert into failed_handler_line (owner) values ('{owner}')"


def count_lines(owner: str) -> Any:
    return sql("select count(*) from failed_handler_line where owner = %s", owner)


def execute(database: Any, query: str) -> None:
    with database.cursor() as cursor:
        cursor.execute(query)


def with_cursor(database: Any, query: str) -> Generator[None]:
    with database.cursor() as cursor:
        try:
            yield
        finally:
            cursor.execute(query)


def without_cursor(database: Any, query: str) -> Generator[None]:
    try:
        yield
    finally:
        execute(database, query)


def in_atomic(database: Any, query: str) -> Generator[None]:
    with transaction.atomic(database.alias):
        execute(database, query)
        yield


def fail_holding(rows: Iterator[object]) -> None:
    next(rows)
    raise RuntimeError("a bad row")


def variables_after(database: object, fail: postrider.Handler) -> list[str]:
    """The names of the variables that an error reporter finds after a failure."""
    try:
        testing.deliver(database, "c", message(), fail)
    except Exception as error:
        return [name for frame, _ in walk_tb(error.__traceback__) for name in frame.f_locals]
    return []


class Generators(Quiet):
    def setUp(self) -> None:
        super().setUp()
        # A later handler calls the collector instead, which is the worst moment.
        gc.disable()
        self.addCleanup(gc.enable)

    def check(self, fail: Callable[[Any, str], None], later: Callable[[], object] = gc.collect) -> None:
        """`fail` takes the handler's second argument, and a statement that must have no effect."""
        for kind in DJANGO:
            with self.subTest(kind), Subject(kind) as subject:
                self.check_subject(subject, fail, later)

    def check_subject(
        self, subject: Subject, fail: Callable[[Any, str], None], later: Callable[[], object]
    ) -> None:
        failed, healthy = str(uuid4()), str(uuid4())
        self.assertEqual(subject.process(then=lambda it: fail(it, insert_line(failed))), "deferred")
        self.assertEqual(subject.process(insert_line(healthy), then=lambda _: later()), "process")
        self.assertEqual((count_lines(failed), count_lines(healthy)), (0, 1))
        self.assertEqual(stored_errors(subject.consumer), FAILURE)

    def test_a_cleanup_on_its_cursor(self) -> None:
        self.check(lambda database, query: fail_holding(enumerate(with_cursor(database, query))))

    def test_a_cleanup_on_a_new_cursor(self) -> None:
        self.check(lambda database, query: fail_holding(without_cursor(database, query)))

    def test_a_cleanup_behind_the_cause_of_the_error(self) -> None:
        def fail(database: Any, query: str) -> None:
            try:
                fail_holding(without_cursor(database, query))
            except RuntimeError as error:
                raise RuntimeError("a bad row") from error

        self.check(fail)

    def test_a_cleanup_that_the_application_keeps(self) -> None:
        kept: list[Generator[None]] = []

        def fail(database: Any, query: str) -> None:
            kept.append(with_cursor(database, query))
            fail_holding(kept[-1])

        def close() -> None:
            with suppress(Exception):
                kept.pop().close()

        self.check(fail, close)

    def test_a_generator_inside_atomic(self) -> None:
        self.check(lambda database, query: fail_holding(enumerate(in_atomic(database, query))))

    def test_a_generator_inside_atomic_and_a_reference_cycle(self) -> None:
        def fail(database: Any, query: str) -> None:
            cycle: list[Any] = [in_atomic(database, query)]
            cycle.append(cycle)
            fail_holding(cycle[0])

        self.check(fail)

    def test_a_handler_that_returns_inside_atomic_has_failed(self) -> None:
        def start(database: Any) -> None:
            cycle: list[Any] = [in_atomic(database, "select 1")]
            cycle.append(cycle)
            next(cycle[0])

        with Subject("django") as subject:
            self.assertEqual((subject.process(then=start), subject.process()), ("deferred", "process"))
            self.assertIn("left an atomic() block open", stored_errors(subject.consumer))

    def test_a_lock_that_the_cleanup_cannot_release(self) -> None:
        def fail(database: Any) -> None:
            execute(database, "select pg_advisory_lock(41)")
            rows = with_cursor(database, "select pg_advisory_unlock(41)")
            next(rows)
            execute(database, "select 1 / 0")

        with Subject("django") as subject:
            self.assertEqual(subject.process(then=fail), "deferred")
            taken = (
                "select pg_advisory_xact_lock(41) is not null from set_config('lock_timeout', '30s', true)"
            )
            self.assertTrue(sql(taken))

    def test_a_generator_without_sql_keeps_the_session(self) -> None:
        with Subject("django") as subject:
            subject.process("create temporary table state ()")
            self.assertEqual(subject.process(then=lambda _: fail_holding(it for it in "ab")), "deferred")
            self.assertEqual(subject.process("select count(*) from state"), "process")

    def test_a_plain_failure_keeps_its_variables_for_error_reporters(self) -> None:
        def fail(_: object, database: Any) -> None:
            execute(database, "select 1")
            fail_holding(iter("ab"))

        self.assertIn("rows", variables_after(postrider.django.Database(), fail))

    def test_a_failed_flush_keeps_its_variables_too(self) -> None:
        def fail(_: object, session: Any) -> None:
            # These rows need different statements, so the ORM's own generator is unfinished at the error.
            lines = [Line(id=-1, owner=func.chr(0)), Line(owner="a"), Line(owner="b")]
            session.add_all(lines)
            session.flush()

        engine = create_engine(ENGINE_URL)
        self.addCleanup(engine.dispose)
        self.assertIn("lines", variables_after(engine, fail))

    def test_a_cleanup_in_a_scoped_session(self) -> None:
        engine, owner = create_engine(ENGINE_URL), str(uuid4())
        self.addCleanup(engine.dispose)
        session = scoped_session(sessionmaker(engine))

        def rows() -> Iterator[None]:
            try:
                yield
            finally:
                session.execute(text(insert_line(owner)))

        database = postrider.sqlalchemy.Database(session)
        with closing(Manual(owner, None, ONCE, database=database, retry_for=timedelta(days=1))) as it:
            self.assertEqual(it.process(message(), lambda *_: fail_holding(rows())), "deferred")
            self.assertEqual(it.process(message(), lambda *_: gc.collect()), "process")
        self.assertEqual(count_lines(owner), 0)


class LateStatements(Quiet):
    """Each handler fails while a task or thread of its own still has statements to send."""

    def check_task(self, write: Callable[[Any, str], Coroutine[Any, Any, None]]) -> None:
        def check(kind: str) -> None:
            has_begun = asyncio.Event()
            tasks: list[asyncio.Task[None]] = []

            def look(statement: str, **_: object) -> None:
                if Line.__tablename__ in statement:
                    has_begun.set()

            async def call() -> None:
                await has_begun.wait()
                raise RuntimeError("a bad row")

            async def fail(session: Any) -> None:
                tasks.append(asyncio.create_task(write(session, subject.consumer)))
                await asyncio.gather(tasks[0], call())

            with Subject(kind, poolclass=StaticPool) as subject:
                subject.process("create temporary table state ()")
                event.listen(subject.engine.sync_engine, "after_cursor_execute", look, named=True)
                self.assertEqual(subject.process(then=fail), "deferred")
                subject.finish(asyncio.wait(tasks))
                self.assertEqual(subject.process("select count(*) from state"), "process")
                self.assertEqual(count_lines(subject.consumer), 0)
                self.assertEqual(stored_errors(subject.consumer), FAILURE)
                self.assertIsInstance(tasks[0].exception(), InvalidRequestError)

        for_each(self, check, ASYNC)

    def test_a_flush(self) -> None:
        async def flush(session: Any, owner: str) -> None:
            # An expression in each row makes the flush send one statement for each.
            session.add_all(Line(owner=func.lower(owner)) for _ in range(40))
            await session.flush()

        self.check_task(flush)

    def test_a_task_that_has_the_connection(self) -> None:
        async def insert(session: Any, owner: str) -> None:
            connection = await session.connection()
            for _ in range(40):
                await connection.execute(text(insert_line(owner)))

        self.check_task(insert)

    def test_a_thread_that_has_the_connection(self) -> None:
        is_rolling_back = threading.Event()
        inserts: list[Future[None]] = []

        def insert(connection: Any) -> None:
            is_rolling_back.wait(60)
            connection.execute(text(insert_line(subject.consumer)))

        def resume(_: object) -> None:
            is_rolling_back.set()
            wait(inserts)

        def fail(session: Any) -> None:
            inserts.append(threads.submit(insert, session.connection()))
            raise RuntimeError("a bad row")

        with Subject("sqlalchemy") as subject, ThreadPoolExecutor() as threads:
            event.listen(subject.engine, "rollback", resume)
            self.assertEqual((subject.process(then=fail), subject.process()), ("deferred", "process"))
            self.assertIn("the handler has returned", str(inserts[0].exception()))

    def test_a_running_handler_may_use_other_tasks(self) -> None:
        def check(kind: str) -> None:
            async def insert(session: Any) -> None:
                await asyncio.create_task(session.execute(text(insert_line(subject.consumer))))

            async def run_batch() -> None:
                async with postrider.aio.sqlalchemy.Database(subject.engine).transaction() as batch:
                    for _ in range(2):
                        async with batch.for_handler() as session:
                            await insert(session)
                        # An application's adapter can put a time limit around this, which starts a task.
                        await asyncio.create_task(batch.fetch("select 1", ()))

            with Subject(kind) as subject:
                subject.finish(run_batch())
                self.assertEqual(count_lines(subject.consumer), 2)

        for_each(self, check, ASYNC)
