"""Needs DATABASE_URL: a fresh database with the outbox and the inbox."""

import asyncio
import inspect
import os
import unittest
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import uuid4

import psycopg
from manual import Manual, failure_of
from opentelemetry import trace
from psycopg.rows import dict_row

import postrider
from postrider import Inbox, Message, aio

URL = os.environ["DATABASE_URL"]


async def result(value):
    """Lets one test body call both APIs."""
    return await value if inspect.isawaitable(value) else value


class Blocking(unittest.IsolatedAsyncioTestCase):
    api = postrider
    connection = psycopg.Connection

    async def asyncSetUp(self):
        self.db = await result(self.connection.connect(URL, autocommit=True, row_factory=dict_row))
        self.message = Message(str(uuid4()), b"one")

    async def asyncTearDown(self):
        await result(self.db.close())

    async def sql(self, query, *parameters):
        cursor = await result(self.db.execute(query, parameters))
        return await result(cursor.fetchall()) if cursor.description else None

    async def test_emit_joins_the_transaction(self):
        await self.sql("begin")
        columns = {"headers": {"tenant": "acme"}, "aggregate_seq": 7}
        event = await result(self.api.emit(self.db, "order", 42, "placed", {"total": 5}, **columns))
        query = "select aggregate_id, payload, headers, aggregate_seq from postrider.outbox where id = %s"
        expected = {"aggregate_id": "42", "payload": {"total": 5}, **columns}
        self.assertEqual(await self.sql(query, event), [expected])
        await self.sql("rollback")
        self.assertEqual(await self.sql(query, event), [])

    async def test_the_id_of_an_event_can_be_the_cause_of_another(self):
        await self.sql("begin")
        cause = await result(self.api.emit(self.db, "order", 42, "placed", {}))
        event = await result(self.api.emit(self.db, "order", 42, "paid", {}, causation_id=cause))
        rows = await self.sql("select causation_id from postrider.outbox where id = %s", event)
        self.assertEqual(rows, [{"causation_id": str(cause)}])

    async def test_emit_refuses_a_missing_aggregate_id(self):
        await self.sql("begin")
        with self.assertRaises(psycopg.errors.NotNullViolation):
            await result(self.api.emit(self.db, "order", None, "placed", {}))

    async def test_writing_outside_a_transaction_is_refused(self) -> None:
        key = str(uuid4())
        for write in (
            lambda: self.api.emit(self.db, "order", key, "placed", {}),
            lambda: self.api.schedule(self.db, "order", key, "idle", {}, timedelta(hours=1)),
            lambda: self.api.cancel(self.db, key),
            lambda: self.api.cancel_timer(self.db, "order", key, "idle"),
        ):
            with self.assertRaisesRegex(RuntimeError, "call it in a transaction"):
                await result(write())
        self.assertEqual(await self.sql("select id from postrider.outbox where aggregate_id = %s", key), [])

    async def test_emit_takes_a_due_time_and_can_be_cancelled(self) -> None:
        due_at = datetime(2100, 1, 1, tzinfo=UTC)
        await self.sql("begin")
        event = await result(self.api.emit(self.db, "order", 42, "reminder", {}, due_at=due_at))
        await self.sql("commit")
        rows = await self.sql("select due_at from postrider.outbox where id = %s", event)
        self.assertEqual(rows, [{"due_at": due_at}])
        await self.sql("begin")
        await result(self.api.cancel(self.db, event))
        self.assertIsNotNone((await self.sql("select pg_current_xact_id_if_assigned() as id"))[0]["id"])

    async def test_a_timer_is_replaced_and_cancelled_by_name(self) -> None:
        due_at = datetime(2100, 1, 1, tzinfo=UTC)
        await self.sql("begin")
        first = await result(self.api.schedule(self.db, "cart", 42, "idle", {}, due_at))
        second = await result(self.api.schedule(self.db, "cart", 42, "other", {}, due_at, name="idle"))
        query = "select outbox_id::uuid as id from postrider.cancellation where at >= now() order by number"
        self.assertEqual(await self.sql(query), [{"id": first}])
        await result(self.api.cancel_timer(self.db, "cart", 42, "idle"))
        self.assertEqual(await self.sql(query), [{"id": first}, {"id": second}])

    async def test_common_values_are_encoded_without_loss(self):
        key, moment = uuid4(), datetime(2030, 1, 2, 3, 4, tzinfo=UTC)
        await self.sql("begin")
        payload = [Decimal("0.12345678901234567890"), key, moment, moment.date()]
        event = await result(self.api.emit(self.db, "order", key, "placed", payload, headers={"key": key}))
        rows = await self.sql("select payload::text, headers from postrider.outbox where id = %s", event)
        text = f'[0.12345678901234567890, "{key}", "2030-01-02T03:04:00+00:00", "2030-01-02"]'
        self.assertEqual(rows, [{"payload": text, "headers": {"key": str(key)}}])

    async def test_a_due_time_can_be_a_duration(self):
        await self.sql("begin")
        hour = timedelta(hours=1)
        for event in (
            await result(self.api.emit(self.db, "cart", 7, "idle", {}, due_at=hour)),
            await result(self.api.schedule(self.db, "cart", 7, "idle", {}, hour)),
        ):
            query = "select due_at - %s between now() and clock_timestamp() as ok from postrider.outbox"
            self.assertEqual(await self.sql(f"{query} where id = %s", hour, event), [{"ok": True}])

    async def test_bad_arguments_are_refused_before_any_statement(self):
        await result(self.db.close())
        good = {"aggregate_type": "order", "aggregate_id": 1, "event_type": "placed", "payload": {}}
        for text, bad in (
            ("routes by", {"headers": {"BCC": None}}),
            ("255 bytes", {"headers": {"é" * 128: 1}}),
            ("1 MiB", {"headers": {"large": "x" * 2**20}}),
            ("must be a dict", {"headers": "{}"}),
            ("no number", {"payload": Decimal("NaN")}),
            ("datetime or a timedelta", {"due_at": 60}),
            *(
                ("pass a str", {"aggregate_id": key})
                for key in (object(), memoryview(b"1"), int, (1, object()))
            ),
        ):
            for function in (self.api.emit, self.api.schedule):
                with self.assertRaisesRegex((TypeError, ValueError), text):
                    await result(function(self.db, **good | {"due_at": timedelta(1)} | bad))
        with self.assertRaisesRegex(TypeError, "pass a str"):
            await result(self.api.cancel_timer(self.db, "order", object(), "idle"))

    async def test_an_aggregate_id_keeps_its_own_text(self):
        await self.sql("begin")
        for key in (b"ab", (1, 2), Decimal("1.0"), "<order at 0x1>"):
            event = await result(self.api.emit(self.db, "order", key, "placed", {}))
            rows = await self.sql("select aggregate_id from postrider.outbox where id = %s", event)
            self.assertEqual(rows, [{"aggregate_id": str(key)}])

    async def test_the_trace_goes_from_emit_to_the_handler(self) -> None:
        await self.sql("begin")
        with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(7, 8, is_remote=False))):
            event = await result(self.api.emit(self.db, "order", 42, "placed", {}))
        (headers,) = await self.sql("select traceparent from postrider.outbox where id = %s", event)
        seen = []

        def handler(*_: object) -> object:
            seen.append(trace.get_current_span().get_span_context().trace_id)
            return asyncio.sleep(0) if self.api is aio else None

        processor = Manual("c", URL, api=self.api)
        await result(processor.process(Message(str(event), b"", headers=headers), handler))
        await result(processor.close())
        self.assertEqual(seen, [7])

    async def test_claim(self):
        with self.assertRaisesRegex(RuntimeError, "must commit with"):
            await result(self.api.claim(self.db, "c", self.message))
        await self.sql("begin")
        self.assertTrue(await result(self.api.claim(self.db, "c", self.message)))
        self.assertFalse(await result(self.api.claim(self.db, "c", self.message)))
        self.assertTrue(await result(self.api.claim(self.db, Inbox("c", source="other"), self.message)))
        with self.assertRaises(postrider.MismatchError):
            await result(self.api.claim(self.db, "c", Message(self.message.id, b"two")))
        second = Message("2", b"", headers={"aggregate_type": "a", "aggregate_id": 1, "aggregate_seq": 2})
        with self.assertRaises(postrider.EarlyError):
            await result(self.api.claim(self.db, Inbox("c", check_sequence=True, start_at_one=True), second))

    async def test_two_phases(self):
        async def begin(message=self.message):
            return await result(self.api.begin(self.db, Inbox("c", source="shop"), message))

        first = await begin()
        self.assertEqual((first.verdict, (await begin()).verdict), ("process", "in_progress"))
        await result(first.extend(self.db, timedelta(milliseconds=1)))
        await self.sql("select pg_sleep(0.002)")
        second = await begin()
        self.assertEqual(second.verdict, "reconcile")
        with self.assertRaisesRegex(psycopg.Error, "stale"):
            await result(first.complete(self.db))
        await result(second.fail(self.db, RuntimeError("\0 \udcff")))
        await result((await begin()).complete(self.db, "sent"))
        self.assertEqual((await begin()).verdict, "duplicate")
        with self.assertRaises(postrider.MismatchError):
            await begin(Message(self.message.id, b"two"))
        await self.sql("begin")
        with self.assertRaisesRegex(RuntimeError, "must be committed"):
            await begin()

    async def test_bad_settings_fail_at_once(self):
        good = {"inbox": "c", "queue": "q", "database_url": URL, "amqp_url": "amqp://127.0.0.1:0"}
        for bad in ({"inbox": ""}, {"queue": ""}, {"amqp_url": ""}, {"prefetch": 0}):
            with self.assertRaises(ValueError):
                await result(self.api.consume(handler=print, **good | bad))

    async def test_a_handler_of_the_other_api_is_not_taken_for_a_success(self):
        handler = (lambda *_: None) if self.api is aio else (lambda *_: asyncio.Future())
        processor = Manual("c", URL, postrider.Limits(attempts=1), api=self.api)
        self.assertEqual(await result(processor.process(self.message, handler)), "deferred")
        await result(processor.close())

    async def test_a_generator_is_not_taken_for_a_success(self):
        def generator(*_):
            yield

        async def async_generator(*_):
            yield

        processor = Manual("c", URL, postrider.Limits(attempts=1), api=self.api)
        for handler in (generator, async_generator):
            await result(processor.process(sent := Message(str(uuid4()), b""), handler))
            self.assertIn("generator", failure_of(sent))
        await result(processor.close())


class Asyncio(Blocking):
    api = aio
    connection = psycopg.AsyncConnection
