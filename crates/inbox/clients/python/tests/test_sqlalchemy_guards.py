"""Needs DATABASE_URL: a fresh database with the outbox and the inbox."""

import asyncio
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any
from uuid import uuid4

from manual import Manual, failure_of
from sqlalchemy import Column, Text, create_engine, func, insert, select, text
from sqlalchemy.exc import DBAPIError, InvalidRequestError
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session, scoped_session, sessionmaker
from test_adapters import ENGINE_URL, ONCE, fail, message, sql

import postrider.aio.sqlalchemy
import postrider.sqlalchemy
from postrider import PoisonError, aio

SECOND = "another session or connection"


class Base(DeclarativeBase):
    pass


class Booking(Base):
    __tablename__ = "bookings"
    id = Column(Text, primary_key=True, default=lambda: str(uuid4()))


def setUpModule() -> None:
    engine = create_engine(ENGINE_URL)
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        body = "insert into bookings values (gen_random_uuid()) returning 1"
        connection.exec_driver_sql(f"create or replace function book() returns int language sql as '{body}'")
    engine.dispose()


def take_bookings() -> Any:
    return sql("with taken as (delete from bookings returning id) select count(*) from taken")


class Blocking(unittest.TestCase):
    def setUp(self) -> None:
        self.engine = create_engine(ENGINE_URL)
        self.addCleanup(self.engine.dispose)
        self.sessions = scoped_session(sessionmaker(self.engine))
        self.processor = Manual("c", limits=ONCE, database=postrider.sqlalchemy.Database(self.sessions))

    def process(self, *steps: Callable[[Any], object]) -> str:
        """Returns the stored failure, or "None"."""
        return fail(self.processor, lambda _, session: [step(session) for step in steps])

    def read(self, _: object) -> None:
        with self.sessions() as session:
            session.scalars(select(Booking)).all()

    def book_apart(self, _: object = None, engine: Any = None) -> None:
        with Session(engine or self.engine) as session:
            session.add(Booking())
            session.commit()

    def test_closing_keeps_the_work_of_the_handler(self) -> None:
        def copy(session: Any) -> None:
            with session.connection().connection.cursor().copy("copy bookings from stdin") as rows:
                rows.write_row([str(uuid4())])

        writes: list[Callable[[Any], object]] = [
            lambda session: session.add(Booking()),
            lambda session: session.execute(insert(Booking)),
            lambda session: session.execute(select(func.book())),
            lambda session: session.execute(text("select book()")),
            copy,
        ]
        for write in writes:
            for close in (self.read, lambda _: self.sessions.remove(), lambda session: session.reset()):
                self.assertEqual((self.process(write, close), take_bookings()), ("None", 1))

    def test_closing_after_a_read_a_commit_or_a_rollback_is_allowed(self) -> None:
        def book(session: Any) -> None:
            session.execute(insert(Booking))

        self.process(self.read, book, Session.commit, self.read, book, Session.rollback, self.read, book)
        self.assertEqual(take_bookings(), 2)

    def test_closing_does_not_hide_the_error_of_the_handler(self) -> None:
        def give_up(_: object) -> None:
            with self.sessions() as session:
                session.add(Booking())
                raise PoisonError("unknown product")

        self.assertEqual(self.process(give_up), "poison: unknown product")

    def test_a_second_session_cannot_commit_a_write(self) -> None:
        def ignoring(_: object) -> None:
            with suppress(InvalidRequestError), self.engine.begin() as connection:
                connection.execute(insert(Booking))

        for step in (self.book_apart, ignoring):
            self.assertIn(SECOND, self.process(step))
        # The next users of the pool's connections must not commit what was refused.
        with self.engine.begin() as first, self.engine.begin() as second:
            first.execute(select(1))
            second.execute(select(1))
        self.assertEqual(take_bookings(), 0)

    def test_a_failed_transaction_of_a_second_session_does_not_stay_in_the_pool(self) -> None:
        def ignore_a_failure(_: object) -> None:
            with self.engine.begin() as connection, suppress(DBAPIError):
                connection.exec_driver_sql("select 1 / 0")

        self.assertEqual(self.process(ignore_a_failure), "None")
        with self.engine.begin() as first, self.engine.begin() as second:
            self.assertEqual((first.scalar(select(1)), second.scalar(select(1))), (1, 1))

    def test_reads_other_engines_and_other_threads_may_commit(self) -> None:
        audit = create_engine(ENGINE_URL)
        self.addCleanup(audit.dispose)
        postrider.sqlalchemy.Database(audit)

        def handle(_: object) -> None:
            with self.engine.begin() as connection:
                connection.execute(select(Booking))
            self.book_apart(engine=audit)
            request.submit(self.book_apart).result()

        with ThreadPoolExecutor(1) as request:
            request.submit(self.book_apart).result()
            self.process(handle)
        self.book_apart()
        self.assertEqual(take_bookings(), 4)


class Asyncio(unittest.IsolatedAsyncioTestCase):
    async def test_both_guards_work_with_each_driver(self) -> None:
        for driver in ("psycopg", "asyncpg"):
            await self.check(create_async_engine(ENGINE_URL.set(drivername=f"postgresql+{driver}", query={})))

    async def check(self, engine: Any) -> None:
        self.addAsyncCleanup(engine.dispose)
        sessions = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
        processor = Manual("c", limits=ONCE, database=postrider.aio.sqlalchemy.Database(sessions), api=aio)
        self.addAsyncCleanup(processor.close)

        async def close(*_: object) -> None:
            async with sessions() as session:
                session.add(Booking())

        async def book() -> None:
            async with sessions() as session:
                session.add(Booking())
                await session.commit()

        async def in_another_task(*_: object) -> None:
            await asyncio.create_task(book())

        self.assertEqual((await processor.process(message(), close), take_bookings()), ("process", 1))
        await processor.process(sent := message(), in_another_task)
        self.assertIn(SECOND, failure_of(sent))
        await book()
        self.assertEqual(take_bookings(), 1)
