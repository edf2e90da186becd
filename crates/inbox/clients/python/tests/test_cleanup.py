"""A fault of the library's cleanup never replaces the handler's error. Needs DATABASE_URL."""

import asyncio
import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import wraps
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch
from uuid import uuid4

import asyncpg.transaction
import psycopg
import test_failed_handlers
from manual import Manual, failure_of
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from sqlalchemy import text
from sqlalchemy.orm import Session
from subjects import KINDS, Subject
from test_adapters import ONCE, URL, message, sql
from test_commits import Handwritten, Quiet
from test_failed_handlers import count_lines, insert_line

import postrider.django
from postrider import PoisonError
from postrider._database import drivers, generators
from postrider._deadlines.watch import Watch
from postrider._handling.job import Job
from postrider._telemetry.metrics import Metrics

CASES = json.loads((Path(__file__).resolve().parents[3] / "tests/cleanup.json").read_text())["cases"]

#: The functions that fail for each fault. Those after the first four are not in the shared table.
STEPS: dict[str, list[tuple[object, str]]] = {
    "span": [(SpanProcessor, "on_end")],
    "metrics": [(Metrics, "time_handler")],
    "examination": [(Watch, "fetch")],
    "rollback": [
        (psycopg.Connection, "rollback"),
        (psycopg.AsyncConnection, "rollback"),
        (asyncpg.transaction.Transaction, "rollback"),
    ],
    "open results": [(drivers, "close_if_left_busy")],
    "frames": [(generators, "release_generators")],
    "session": [(Session, "close")],
}


def setUpModule() -> None:
    test_failed_handlers.setUpModule()


class Fault:
    """Makes a step of the cleanup fail once after each call of a handler."""

    def __init__(self, step: str, kind: type[BaseException] = OSError) -> None:
        self._step, self._kind = step, kind
        self.handlers = self.raised = 0

    @contextmanager
    def installed(self) -> Iterator[None]:
        provider = TracerProvider(shutdown_on_exit=False)
        provider.add_span_processor(SpanProcessor())
        with ExitStack() as patches:
            patches.enter_context(patch("opentelemetry.trace.get_tracer_provider", return_value=provider))
            for owner, name in STEPS[self._step]:
                patches.enter_context(patch.object(owner, name, self._failing(getattr(owner, name))))
            yield

    def _failing(self, step: Callable[..., object]) -> Callable[..., object]:
        def fail_once(*arguments: object, **options: object) -> object:
            if self.raised < self.handlers:
                self.raised += 1
                raise self._kind("the cleanup is broken")
            return step(*arguments, **options)

        return fail_once

    def process(self, subject: Subject, error: BaseException, *queries: str) -> None:
        """Processes a message whose handler runs the queries and raises the error."""

        def fail(_: object) -> None:
            self.handlers += 1
            raise error

        with self.installed():
            subject.process(*queries, then=fail)


def take_stored(subject: Subject) -> Any:
    query = "delete from postrider.inbox_deferred where consumer = %s returning reason || ': ' || last_error"
    return sql(query, subject.consumer)


class Cleanup(Quiet):
    def check(self, subject: Subject, case: dict[str, Any], kind: type[BaseException] = OSError) -> None:
        fault, owner = Fault(case["fault"], kind), str(uuid4())
        error = PoisonError("a bad row") if case["error"] == "poison" else KeyError("a bad row")
        fault.process(subject, error, insert_line(owner))
        self.assertRegex(take_stored(subject), f"^{case['reason']}: .*a bad row")
        self.assertEqual((fault.handlers, fault.raised), (case["calls"], case["calls"]))
        self.assertEqual(subject.process(insert_line(owner)), "process")
        self.assertEqual(count_lines(owner), 1)

    def test_the_shared_table(self) -> None:
        for kind in KINDS:
            with Subject(kind) as subject:
                for case in CASES:
                    with self.subTest(kind, **case):
                        self.check(subject, case)

    def test_faults_that_are_no_exceptions(self) -> None:
        for kind, fault in [("django", BaseException), ("asyncio", asyncio.CancelledError)]:
            with Subject(kind) as subject:
                for case in (it for it in CASES if it["error"] == "poison"):
                    with self.subTest(kind, **case):
                        self.check(subject, case, fault)

    def test_the_steps_of_the_adapters(self) -> None:
        for kind, step in [
            ("psycopg", "open results"),
            ("django", "frames"),
            ("sqlalchemy", "frames"),
            ("sqlalchemy", "session"),
            ("asyncpg", "session"),
        ]:
            with self.subTest(kind, step=step), Subject(kind) as subject:
                self.check(subject, {"fault": step, "error": "poison", "calls": 1, "reason": "poison"})

    def test_a_handlers_request_to_exit_survives(self) -> None:
        for kind, step in product(("django", "sqlalchemy"), ("span", "metrics", "frames", "rollback")):
            with self.subTest(kind, step=step), Subject(kind) as subject:
                with self.assertRaises(SystemExit):
                    Fault(step).process(subject, SystemExit(3))
                self.assertEqual(subject.process(), "process")

    def test_a_request_to_exit_during_the_cleanup_is_no_fault(self) -> None:
        for step in ("span", "examination", "rollback"):
            with self.subTest(step), Subject("psycopg") as subject, self.assertRaises(KeyboardInterrupt):
                Fault(step, KeyboardInterrupt).process(subject, KeyError("a bad row"))

    def test_the_error_keeps_its_context_and_the_fault_is_logged(self) -> None:
        error = KeyError("a bad row")
        error.__context__ = context = ValueError()
        with Subject("psycopg") as subject, self.assertLogs("postrider") as logs:
            Fault("metrics").process(subject, error)
        self.assertIs(error.__context__, context)
        self.assertIn("has failed too: OSError: the cleanup is broken", logs.output[0])

    def test_an_adapter_may_translate_the_error(self) -> None:
        class Translating(Handwritten):
            @wraps(postrider.django.Transaction.for_handler)  # This must not disguise it as the library's.
            @contextmanager
            def for_handler(self) -> Iterator[Any]:
                try:
                    yield self.connection
                except KeyError:
                    raise PoisonError("translated") from None
                except PoisonError:
                    raise ValueError("translated") from None

        for error, reason in [(KeyError("a bad row"), "poison"), (PoisonError("a bad row"), "failed")]:
            with (
                self.subTest(reason),
                psycopg.connect(URL, autocommit=True) as connection,
                closing(Manual(str(uuid4()), limits=ONCE, database=Translating(connection))) as processor,
            ):
                processor.process(sent := message(), Mock(side_effect=error))
                self.assertRegex(failure_of(sent), f"^{reason}: .*translated")

    def test_a_patch_of_the_librarys_adapter_may_translate_the_error(self) -> None:
        original = postrider.django.Transaction.for_handler

        @wraps(original)
        @contextmanager
        def translating(transaction: postrider.django.Transaction) -> Iterator[Any]:
            try:
                with original(transaction) as connection:
                    yield connection
            except KeyError:
                raise PoisonError("translated") from None

        with Subject("django") as subject:
            with patch.object(postrider.django.Transaction, "for_handler", translating):
                subject.process(then=Mock(side_effect=KeyError("a bad row")))
            self.assertRegex(take_stored(subject), "^poison: .*translated")

    def test_an_adapter_may_be_a_proxy_whose_module_is_a_property(self) -> None:
        proxy = type("Proxy", (Handwritten,), {"__module__": property(lambda _: "proxy")})
        with (
            psycopg.connect(URL, autocommit=True) as connection,
            closing(Manual(str(uuid4()), limits=ONCE, database=proxy(connection))) as processor,
        ):
            self.assertEqual(processor.process(message(), Mock(return_value=None)), "process")

    def test_an_error_that_an_adapter_ignores_does_not_reach_the_next_handler(self) -> None:
        ignored = []

        class Ignoring(Handwritten):
            @contextmanager
            def for_handler(self) -> Iterator[Any]:
                try:
                    yield self.connection
                except KeyError as error:
                    ignored.append(error)

        jobs, handler = [Job(message()) for _ in range(3)], Mock(side_effect=[KeyError(), None, None])
        with (
            psycopg.connect(URL, autocommit=True) as connection,
            closing(Manual(str(uuid4()), limits=ONCE, database=Ignoring(connection))) as processor,
        ):
            processor.advance(jobs, handler)
        self.assertEqual(([job.verdict() for job in jobs], len(ignored)), (["process"] * 3, 1))

    def test_an_error_whose_attributes_cannot_be_set(self) -> None:
        @dataclass(frozen=True)
        class FrozenError(Exception):
            row: int

        def fail(_: object) -> None:
            raise FrozenError(7)  # contextlib sets the traceback of an error that passes through it.

        for kind in KINDS:
            with self.subTest(kind), Subject(kind) as subject:
                subject.process(then=fail)
                self.assertEqual(take_stored(subject), "failed: FrozenError: 7")

    def test_a_failed_cleanup_still_shows_that_the_handler_has_rolled_back(self) -> None:
        def fail(session: Any) -> None:
            session.execute(text("rollback"))
            raise KeyError("a bad row")  # The session then cannot roll back to its savepoint.

        with Subject("sqlalchemy") as subject:
            subject.process(then=fail)
            self.assertRegex(take_stored(subject), "^poison: the handler committed or rolled.*a bad row")
