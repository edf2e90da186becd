"""Needs DATABASE_URL: a fresh database with the outbox and the inbox."""

import asyncio
import json
import os
import threading
import unittest
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import uuid4

import psycopg
from manual import Manual
from pika.data import decode_table, encode_table

import postrider
from postrider import Inbox, Message, aio, testing
from postrider._handling import properties as stored_properties
from postrider._handling.job import Job

URL = os.environ["DATABASE_URL"]
DAY = timedelta(days=1)
#: Makes the pause after the next failure last minutes, so that a slow run_due cannot take the message twice.
LONG_PAUSE = "update postrider.inbox_deferred set attempts = attempts + 7 where state = 'retrying'"


def message(name, seq=None, aggregate="42"):
    headers = {"aggregate_type": "order", "aggregate_id": aggregate, "aggregate_seq": seq}
    return Message(name, b"{}", headers=headers)


async def until(condition):
    for _ in range(6000):
        if condition():
            return
        await asyncio.sleep(0.01)
    raise TimeoutError


class Blocking(unittest.IsolatedAsyncioTestCase):
    api = postrider

    def setUp(self):
        self.consumer = str(uuid4())
        self.db = psycopg.connect(URL, autocommit=True)
        self.addCleanup(self.db.close)
        self.handled, self.outcomes, self.errors = [], [], {}

    def processor(self, url=URL, retry_for=DAY, **options):
        processor = Manual(
            Inbox(self.consumer, check_sequence=True),
            url,
            postrider.Limits(attempts=1),
            on_outcome=lambda it, outcome, _: self.outcomes.append(f"{it.id} {outcome}"),
            retry_for=retry_for,
            api=self.api,
            **options,
        )
        self.addAsyncCleanup(self.call, processor.close)
        return processor

    def handle(self, message, _):
        if error := self.errors.get(message.id):
            message.headers.clear()
            raise error
        self.handled.append(message)

    async def call(self, method, *arguments):
        return await asyncio.to_thread(method, *arguments)

    async def process(self, processor, message, handler=None):
        return await self.call(processor.process, message, handler or self.handle)

    async def run_due(self, processor, handler=None):
        self.sql(
            "update postrider.inbox_deferred set due_at = now() where consumer = %s and state = 'retrying'"
        )
        return await self.call(processor.run_due, handler or self.handle)

    def sql(self, query):
        cursor = self.db.execute(query, [self.consumer])
        return cursor.fetchall() if cursor.description else None

    def stored(self, columns="message_id, state, reason"):
        return self.sql(f"select {columns} from postrider.inbox_deferred where consumer = %s order by number")

    async def test_a_failed_message_and_its_followers_are_retried_in_order(self):
        processor = self.processor()
        self.errors["a"] = KeyError("currency")
        with self.assertLogs("postrider") as logs:
            messages = [message("a", 1), message("b", 2), message("c", 1, "43")]
            results = [await self.process(processor, it) for it in messages]
            self.sql(f"{LONG_PAUSE} and consumer = %s")
            self.assertEqual(await self.run_due(processor), 1)
        self.assertEqual(results, ["deferred", "deferred", "process"])
        self.assertEqual(self.stored("last_error, attempts"), [("KeyError: 'currency'", 9), (None, 0)])
        self.assertRegex(logs.output[0], r"(?s)a: .*order/42.*Traceback.*raise error")
        self.errors.clear()
        self.assertEqual(await self.run_due(self.processor(queue="another")), 0)
        self.assertEqual(await self.run_due(processor), 2)
        self.assertEqual(self.handled[1:], [message("a", 1), message("b", 2)])
        self.assertEqual(
            ", ".join(self.outcomes), "a retry, b deferred, c process, a retry, a process, b process"
        )
        self.assertEqual(self.stored(), [])

    async def test_an_unusable_number_or_stored_format_is_poison_at_every_retry(self):
        processor = self.processor()
        self.errors["c"] = RuntimeError()
        with self.assertLogs("postrider"):
            for it in (message("a", "1", "1"), message("b", 0, "2"), message("c", None, "\0")):
                self.assertEqual(await self.process(processor, it), "deferred")
            self.sql(
                "update postrider.inbox_deferred set properties = '' where consumer = %s and message_id = 'c'"
            )
            self.sql("select postrider.inbox_retry(number) from postrider.inbox_deferred where consumer = %s")
            self.errors.clear()
            self.assertEqual(await self.run_due(processor), 3)
        self.assertEqual(self.stored(), [(name, "stopped", "poison") for name in "abc"])
        self.assertEqual(self.handled, [])

    async def test_retries_make_room_while_process_waits_at_the_limit(self):
        processor = self.processor()
        self.sql("insert into postrider.inbox_limit (consumer, messages) values (%s, 1)")
        self.errors["a"] = RuntimeError()
        with self.assertLogs("postrider") as logs:
            await self.process(processor, message("a"))
            waiting = asyncio.create_task(self.process(processor, message("b")))
            await until(lambda: "postrider.inbox_limit" in logs.output[-1])
        self.assertEqual(self.stored(), [("a", "retrying", "failed")])
        self.errors.clear()
        # The waiting call repeats its store, and run_due skips the aggregate while that has locked it.
        for _ in range(6000):
            if await self.run_due(processor):
                break
            await asyncio.sleep(0.01)
        else:
            self.fail("no retry has run")
        self.assertEqual(await waiting, "process")  # Its aggregate is empty, so it is not stored.
        self.assertEqual([it.id for it in self.handled], ["a", "b"])

    async def test_a_shutdown_during_a_retry_costs_no_attempt(self):
        stop = threading.Event()
        processor = self.processor(stop=stop)
        self.errors["a"] = RuntimeError()
        with self.assertLogs("postrider"):
            await self.process(processor, message("a"))
        await self.run_due(processor, lambda *arguments: stop.set() or self.handle(*arguments))
        self.assertEqual(self.stored("attempts, running"), [(1, None)])

    async def test_text_that_the_database_cannot_represent_is_stored(self):
        name = f"latin_{uuid4().hex}"
        self.db.execute(f"create database {name} encoding latin1 locale 'C' template template0")
        self.addCleanup(self.db.execute, f"drop database {name} with (force)")
        url = psycopg.conninfo.make_conninfo(URL, dbname=name)
        testing.install(url)
        processor = self.processor(url)
        self.errors["a"] = RuntimeError("5 €")
        with self.assertLogs("postrider"):
            await self.process(processor, message("a"))
            await self.process(processor, message("€"))
        with psycopg.connect(url) as db:
            db.execute("update postrider.inbox_deferred set due_at = now() where state = 'retrying'")
            db.execute(LONG_PAUSE)
            db.commit()
            with self.assertLogs("postrider"):
                self.assertEqual(await self.run_due(processor), 1)
            rows = db.execute(
                "select message_id, reason, last_error from postrider.inbox_deferred order by number"
            )
            self.assertEqual(rows.fetchone(), ("a", "failed", r"RuntimeError: 5 \u20ac"))
            self.assertEqual(rows.fetchone()[:2], (None, "invalid"))

    async def test_a_stopped_first_number_stays_the_baseline(self):
        processor = self.processor()
        self.errors["a"] = postrider.PoisonError("unknown product")
        with self.assertLogs("postrider") as logs:
            self.assertEqual(await self.process(processor, message("a", 5)), "deferred")
            self.assertEqual(await self.process(processor, message("old", 4)), "stale")
        self.assertRegex(logs.output[-1], "WARNING.*old: stale.*not handled.*4.*order/42")
        query = "select last_seq from postrider.inbox_sequence where consumer = %s order by aggregate"
        self.assertEqual(self.sql(query), [(4,)])

    async def test_a_resent_message_has_its_original_route(self):
        headers = {"postrider_exchange": "shop", "postrider_routing_key": "order.placed"}
        processor = self.processor()
        for exchange in ("", "other"):
            await self.process(processor, Message(f"{exchange}!", b"", "", headers, False, exchange, "queue"))
        routes = [(it.exchange, it.routing_key) for it in self.handled]
        self.assertEqual(routes, [("shop", "order.placed"), ("other", "queue")])

    def test_bad_settings_fail_at_once(self):
        for error, bad in ((TypeError, 60), (ValueError, timedelta(0))):
            with self.assertRaisesRegex(error, "retry_for"):
                self.processor(retry_for=bad)


class Asyncio(Blocking):
    api = aio

    async def handle(self, message, database):
        super().handle(message, database)

    async def call(self, method, *arguments):
        return await method(*arguments)

    async def test_a_shutdown_during_a_retry_costs_no_attempt(self):
        async def hang(*_):
            started.set()
            await asyncio.sleep(600)

        processor = self.processor()
        self.errors["a"] = RuntimeError()
        with self.assertLogs("postrider"):
            await self.process(processor, message("a"))
        started, processor._handler = asyncio.Event(), hang
        processor.real._retries.start()
        await started.wait()
        await processor.close()
        self.assertEqual(self.stored("attempts, running"), [(1, None)])

    async def test_the_suspect_of_a_crash_runs_alone(self):
        processor, events, finish = self.processor(), [], asyncio.Event()

        async def handler(it, _):
            events.append(f"start {it.id}")
            await finish.wait()
            events.append(f"end {it.id}")

        self.errors["a"] = RuntimeError()
        with self.assertLogs("postrider"):
            await self.process(processor, message("a"))
        self.sql(
            "update postrider.inbox_deferred set running = 'beside others', priority = 0 where consumer = %s"
        )
        tasks = [asyncio.create_task(processor.advance([Job(message("b", None, "43"))], handler))]
        await until(lambda: events)
        processor.real._retries.start()
        await until(lambda: processor.runner.gate._alone)
        tasks.append(asyncio.create_task(self.process(processor, message("c", None, "44"), handler)))
        finish.set()
        await asyncio.gather(*tasks)
        self.assertEqual(", ".join(events), "start b, end b, start a, end a, start c, end c")


class Properties(unittest.TestCase):
    def test_a_message_comes_back_as_pika_delivered_it(self):
        pieces = []
        values = ["é\0", b"\xff", True, None, -7, 2**40, Decimal("-0.050"), datetime.now(UTC)]
        encode_table(pieces, {"array": values, b"\xfe": {"nested": 1.5}})
        headers, _ = decode_table(b"".join(pieces), 0)
        sent = Message("E-1", b"\0", "placed", headers, True, "shop", b"\xff", "", priority=0, timestamp=1)
        read = stored_properties.decode(sent.id, stored_properties.encode(sent), sent.body)
        self.assertEqual(repr(read), repr(sent))
        self.assertEqual(*([type(value) for value in it.headers["array"]] for it in (read, sent)))

    def test_the_format_of_other_libraries_is_read(self):
        values = [
            ["uint8", "200"],
            ["float32", "0.5"],
            ["float64", "-Infinity"],
            ["text", {"base64": "/w=="}],
        ]
        stored = json.dumps({"unknown": 1, "headers": [["all", ["array", values]]]})
        headers = stored_properties.decode("E-1", stored.encode(), b"").headers
        self.assertEqual(headers, {"all": [200, 0.5, float("-inf"), b"\xff"]})

    def test_a_value_of_another_type_is_stored_as_text(self):
        stored = json.loads(stored_properties.encode(Message("E-1", b"", headers={"id": (key := uuid4())})))
        self.assertEqual(stored["headers"], [["id", ["text", str(key)]]])
