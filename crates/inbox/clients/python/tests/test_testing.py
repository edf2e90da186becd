"""Needs DATABASE_URL: a fresh database with the outbox and the inbox."""

import os
import unittest
from datetime import UTC, datetime, timedelta

import psycopg
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.event import listen
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from test_helpers import result

import postrider
from postrider import aio, testing
from postrider.aio import testing as aio_testing

URL = os.environ["DATABASE_URL"]
DUE = datetime.now(UTC) + timedelta(hours=1)


class Blocking(unittest.IsolatedAsyncioTestCase):
    """Each test runs in a transaction that is rolled back."""

    api, testing, connection = postrider, testing, psycopg.Connection

    async def asyncSetUp(self):
        self.db = await result(self.connection.connect(URL))
        await self.execute("drop schema postrider cascade; create table effect (id text)")
        await result(self.testing.install(self.db))

    async def asyncTearDown(self):
        await result(self.db.close())

    async def execute(self, statement):
        return await result(self.db.execute(statement))

    async def effects(self):
        return (await result((await self.execute("select count(*) from effect")).fetchone()))[0]

    def handler(self, *statements):
        def handle(message, database):
            for statement in statements:
                database.execute(statement)

        return handle

    async def deliver(self, event, *statements):
        return await result(self.testing.deliver(self.db, "worker", event, self.handler(*statements)))

    async def test_emitted_shows_due_times_and_cancellations(self):
        await result(self.api.emit(self.db, "order", 1, "placed", {"total": 5}, headers={"tenant": "acme"}))
        for _ in range(2):
            await self.execute(f"select postrider.schedule('cart', '1', 'abandoned', '[]', '{DUE}')")
        events = await result(self.testing.emitted(self.db))
        self.assertEqual(
            [(event.event_type, event.payload, event.due_at, event.cancelled) for event in events],
            [
                ("placed", {"total": 5}, None, False),
                ("abandoned", [], DUE, True),
                ("abandoned", [], DUE, False),
            ],
        )
        message = events[0].message
        self.assertEqual((message.routing_key, message.headers["tenant"]), ("order.placed", "acme"))
        now = await result((await self.execute("select floor(extract(epoch from now()))")).fetchone())
        self.assertEqual((message.timestamp, message.app_id), (now[0], "postrider"))

    async def test_a_nested_header_is_a_warning_in_emit_and_an_error_in_a_test(self):
        await result(self.api.emit(self.db, "order", 1, "placed", {}, headers={"postrider_dropped": []}))
        (event,) = await result(self.testing.emitted(self.db))
        event.message.headers["user"] = {}
        with self.assertRaisesRegex(ValueError, "'user' is nested"):
            await self.deliver(event)
        for function in (self.api.emit, self.api.schedule):
            for headers in ({"user": {"id": 1}}, {"CC": ("x" * 2**20,)}):
                with self.assertWarnsRegex(RuntimeWarning, "is nested.*message.flat_headers") as caught:
                    await result(function(self.db, "order", 1, "placed", {}, due_at=DUE, headers=headers))
                self.assertIn("test_", caught.filename)
        with self.assertRaisesRegex(ValueError, "is nested"):
            await result(self.testing.emitted(self.db))

    async def test_an_event_has_one_effect_until_a_reset(self):
        await result(self.api.emit(self.db, "order", 1, "placed", {}))
        [event] = await result(self.testing.emitted(self.db))
        outcomes = [await self.deliver(event, "insert into effect values (1)") for _ in range(2)]
        self.assertEqual((outcomes, await self.effects()), (["process", "duplicate"], 1))
        await self.execute("select postrider.inbox_defer('worker', 'E-1', '', '', '1 day')")
        await result(self.testing.reset(self.db))
        self.assertEqual((await self.execute("select from postrider.inbox_deferred")).rowcount, 0)
        self.assertEqual(await result(self.testing.emitted(self.db)), [])
        self.assertEqual(await self.deliver(event), "process")

    async def test_reset_needs_only_the_outbox_or_the_inbox(self):
        for absent in ("inbox", "outbox"):
            await result(self.testing.install(self.db))
            await self.execute(f"drop table postrider.{absent} cascade")
            await result(self.testing.reset(self.db))

    async def test_errors_are_raised_at_once(self):
        message = postrider.Message("E-1", b"one")
        with self.assertRaises(psycopg.errors.DivisionByZero):
            await self.deliver(message, "insert into effect values (1)", "select 1 / 0")
        self.assertEqual(await self.effects(), 0)
        self.assertEqual(await self.deliver(message), "process")
        with self.assertRaises(postrider.MismatchError):
            await self.deliver(postrider.Message("E-1", b"two"))
        await self.execute("drop schema postrider cascade")
        with self.assertRaisesRegex(RuntimeError, "call install"):
            await self.deliver(message)
        with self.assertRaises(psycopg.OperationalError):
            await result(self.testing.deliver(f"{URL}_absent", "worker", message, self.handler()))


class SqlAlchemy(unittest.IsolatedAsyncioTestCase):
    url = make_url(URL).set(drivername="postgresql+psycopg")
    message = postrider.Message("like the test's session", b"")

    def setUp(self):
        engine = create_engine(self.url)
        self.addCleanup(engine.dispose)
        self.sessions = sessionmaker(engine, info={"tenant": "acme"})

    def test_a_scoped_session_leads_to_the_session_of_the_handler(self):
        scoped = scoped_session(self.sessions)
        self.addCleanup(scoped.remove)

        def handler(*_):
            scoped.execute(text("select 1"))
            scoped.commit()

        self.assertEqual(testing.deliver(scoped, "worker", self.message, handler), "process")

    def test_the_handler_gets_the_settings_and_listeners_of_the_session(self):
        seen = []
        listen(self.sessions, "after_commit", lambda session: seen.append(session.info))
        with self.sessions() as session:
            testing.deliver(session, "worker", self.message, lambda _, session: session.commit())
        self.assertEqual(seen, [{"tenant": "acme"}])

    async def test_the_handler_gets_the_class_of_an_asynchronous_session(self):
        class Own(Session):
            pass

        async def handler(_, session):
            self.assertIsInstance(session.sync_session, Own)

        engine = create_async_engine(self.url)
        self.addAsyncCleanup(engine.dispose)
        async with async_sessionmaker(engine, sync_session_class=Own)() as session:
            await aio_testing.deliver(session, "worker", self.message, handler)


class Asyncio(Blocking):
    api, testing, connection = aio, aio_testing, psycopg.AsyncConnection

    def handler(self, *statements):
        async def handle(message, database):
            for statement in statements:
                await database.execute(statement)

        return handle
