"""Needs DATABASE_URL, a fresh database with the outbox and the inbox, and DOCS, the folder of the manual."""

import asyncio
import os
import re
import subprocess
import sys
import threading
import unittest
from datetime import timedelta
from pathlib import Path
from uuid import uuid4

import psycopg
from manual import Manual
from opentelemetry import metrics, trace
from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import REGISTRY

import postrider
from postrider import Message, aio
from postrider._handling.job import Job

URL = os.environ["DATABASE_URL"]


def message(correlation_id=None, **fields):
    return Message(str(uuid4()), b"{}", correlation_id=correlation_id, **fields)


class Exporters(unittest.TestCase):
    def processor(self, consumer):
        processor = Manual(
            consumer, URL, postrider.Limits(attempts=1), retry_for=timedelta(days=1), queue="q"
        )
        self.addCleanup(processor.close)
        return processor

    def test_prometheus_gets_the_series_of_the_manual(self):
        def samples():
            every = (sample for family in REGISTRY.collect() for sample in family.samples)
            return [
                it for it in every if (it.labels.get("consumer"), it.labels.get("queue")) == ("measured", "q")
            ]

        def conflict(_, db):
            db.execute("create temporary table once (id int unique); insert into once values (1), (1)")

        def poison(*_):
            raise postrider.PoisonError("unknown product")

        # The consumer starts before the application has set up its exporter.
        processor, status, stop = self.processor("measured"), postrider.Status(), threading.Event()
        stop.set()
        options = {"queue": "q", "database_url": URL, "amqp_url": "amqp://127.0.0.1:0"}
        self.assertEqual((status.ready, status.reason), (False, "starting"))
        postrider.consume("measured", print, stop=stop, status=status, **options)
        self.assertEqual(str(status), "stopped: the consumer has stopped")
        metrics.set_meter_provider(MeterProvider([PrometheusMetricReader()]))
        self.assertEqual([sample.value for sample in samples()], [0] * 11)

        first = message()
        with self.assertLogs("postrider"):
            for it in (first, first, Message(first.id, b"other")):
                processor.process(it, lambda *_: None)
            processor.process(message(), conflict)
            processor.process(message(), poison)
        manual = Path(os.environ["DOCS"], "inbox-libraries.md").read_text()
        self.assertEqual(
            {re.sub("_(bucket|count|sum)$", "", sample.name) for sample in samples()},
            set(re.findall(r"^\| `(postrider_inbox_\w+)`", manual, re.MULTILINE)),
        )
        totals = {it.name[16:-6]: it.value for it in samples() if it.name.endswith("_total") and it.value}
        once = dict.fromkeys(["handled", "duplicates", "mismatches", "retries", "unique_violations"], 1)
        self.assertEqual(totals, once | {"deferred": 3, "stopped": 2})
        buckets = {sample.labels["le"]: sample.value for sample in samples() if "le" in sample.labels}
        self.assertEqual(("0.005" in buckets, buckets["+Inf"]), (True, 3))

    def test_a_span_follows_the_messaging_conventions(self):
        provider, exporter = TracerProvider(), InMemorySpanExporter()
        provider.add_span_processor(SimpleSpanProcessor(exporter))
        trace.set_tracer_provider(provider)
        failing = message("C-1", routing_key="order.placed")
        with self.assertLogs("postrider"):
            self.processor("traced").process(failing, lambda it, _: it.headers["currency"])
        (span,) = exporter.get_finished_spans()
        self.assertEqual((span.name, span.kind, span.parent), ("process q", trace.SpanKind.CONSUMER, None))
        expected = {
            "messaging.system": "rabbitmq",
            "messaging.operation.type": "process",
            "messaging.operation.name": "process",
            "messaging.destination.name": "q",
            "messaging.consumer.group.name": "traced",
            "messaging.message.id": failing.id,
            "messaging.message.conversation_id": "C-1",
            "messaging.message.body.size": 2,
            "messaging.rabbitmq.destination.routing_key": "order.placed",
            "error.type": "KeyError",
        }
        self.assertEqual(dict(span.attributes), expected)
        self.assertEqual(span.status.status_code, trace.StatusCode.ERROR)
        self.assertIn('it.headers["currency"]', span.events[0].attributes["exception.stacktrace"])

    def test_a_handler_runs_and_names_its_cause_without_opentelemetry(self):
        script = """if True:
            import os, sys
            sys.modules["opentelemetry"] = None
            import postrider, postrider.testing as testing, psycopg
            db = psycopg.connect(os.environ["DATABASE_URL"])
            testing.reset(db.execute("select").connection)
            handler = lambda _, db: postrider.emit(db, "order", 1, "paid", {})
            testing.deliver(db, "c", postrider.Message("E-1", b""), handler)
            print(testing.emitted(db)[0].message.headers["causation_id"])"""
        self.assertEqual(subprocess.check_output([sys.executable, "-c", script], text=True), "E-1\n")


class Causes(unittest.IsolatedAsyncioTestCase):
    def setUp(self):
        self.db = psycopg.connect(URL, autocommit=True)
        self.addCleanup(self.db.close)

    def ids(self, events):
        query = "select correlation_id, causation_id from postrider.outbox where id = %s"
        return [self.db.execute(query, [event]).fetchone() for event in events]

    def emit_outside(self):
        with self.db.transaction():
            return postrider.emit(self.db, "order", 1, "placed", {})

    def test_each_message_of_a_batch_is_the_cause_of_its_own_events(self):
        first, second, events = message("C-1"), message(), []

        def handler(_, db):
            events.append(postrider.schedule(db, "order", uuid4(), "late", {}, timedelta(hours=1)))
            events.append(
                postrider.emit(db, "order", 1, "paid", {}, correlation_id="own", causation_id="too")
            )

        processor = Manual("c", URL)
        self.addCleanup(processor.close)
        processor.advance([Job(first), Job(second)], handler)
        expected = [("C-1", first.id), ("own", "too"), (None, second.id), ("own", "too"), (None, None)]
        self.assertEqual(self.ids([*events, self.emit_outside()]), expected)

    async def test_ids_reach_neither_a_concurrent_handler_nor_a_task_that_outlives_its_handler(self):
        messages, events, leftovers = [message("C-1"), message("C-2")], {}, []
        both_started, both_ended = asyncio.Event(), asyncio.Event()

        async def leftover():
            await both_ended.wait()
            return self.emit_outside()

        async def handler(it, db):
            leftovers.append(asyncio.create_task(leftover()))
            if len(leftovers) == 2:
                both_started.set()
            await both_started.wait()
            events[it.id] = await aio.emit(db, "order", 1, "paid", {})

        processors = [Manual("c", URL, api=aio) for _ in messages]
        await asyncio.gather(
            *(processor.process(it, handler) for processor, it in zip(processors, messages, strict=True))
        )
        await asyncio.gather(*(processor.close() for processor in processors))
        both_ended.set()
        self.assertEqual(
            self.ids(events[it.id] for it in messages), [(it.correlation_id, it.id) for it in messages]
        )
        self.assertEqual(self.ids(await asyncio.gather(*leftovers)), [(None, None)] * 2)
