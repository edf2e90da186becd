"""The cleanup after a failed handler leaves the rest of the application alone. Needs DATABASE_URL."""

import asyncio
import csv
import gc
import threading
from collections.abc import AsyncGenerator, Callable, Generator, Iterable, Iterator
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any, NoReturn, cast

from sqlalchemy import create_engine
from subjects import Subject
from test_adapters import ENGINE_URL, message
from test_commits import Quiet, stored_errors
from test_failed_handlers import fail_holding, variables_after

import postrider.django
from postrider import testing


def refuse() -> NoReturn:
    raise LookupError("no such product")


class Bystanders(Quiet):
    def databases(self) -> list[object]:
        engine = create_engine(ENGINE_URL)
        self.addCleanup(engine.dispose)
        return [postrider.django.Database(), engine]

    def check_survival(self, ask: Callable[[], BaseException]) -> None:
        """`ask` returns an error that a long-lived part of the application has caught."""

        def with_cursor(_: object, database: Any) -> None:
            cursor = database.cursor()
            cursor.execute("select 1")
            raise ask()

        def with_generator(_: object, database: Any) -> None:
            rows = (it for it in "ab")
            next(rows)
            raise RuntimeError("a bad row") from ask()

        django, engine = self.databases()
        for database, fail in [(django, with_cursor), (django, with_generator), (engine, with_generator)]:
            # assertRaises would clear the frames itself.
            self.assertTrue(variables_after(database, fail))
            self.assertIsInstance(ask(), LookupError)

    def test_a_task_that_has_handed_over_its_error_continues(self) -> None:
        loop = asyncio.new_event_loop()
        requests: asyncio.Queue[Future[BaseException] | None] = asyncio.Queue()

        async def serve() -> None:
            while answer := await requests.get():
                try:
                    refuse()
                except LookupError as error:
                    loop.call_soon(answer.set_result, error)  # The task is waiting again by then.

        def ask() -> BaseException:
            answer: Future[BaseException] = Future()
            loop.call_soon_threadsafe(requests.put_nowait, answer)
            return answer.result(10)

        thread = threading.Thread(target=loop.run_until_complete, args=[serve()], daemon=True)
        thread.start()
        self.check_survival(ask)
        loop.call_soon_threadsafe(requests.put_nowait, None)
        thread.join()
        loop.close()

    def test_an_asynchronous_generator_continues(self) -> None:
        async def serve() -> AsyncGenerator[BaseException]:
            while True:
                try:
                    refuse()
                except LookupError as error:
                    yield error

        loop, answers = asyncio.new_event_loop(), serve()
        self.addCleanup(loop.close)
        self.check_survival(lambda: loop.run_until_complete(anext(answers)))
        loop.run_until_complete(answers.aclose())

    def test_a_generator_continues(self) -> None:
        def serve(delegates: bool) -> Iterator[BaseException]:
            while True:
                try:
                    refuse()
                except LookupError as error:
                    if delegates:
                        yield from [error]
                    else:
                        yield error

        self.check_survival(serve(delegates=False).__next__)
        self.check_survival(serve(delegates=True).__next__)

    def test_an_error_in_eval_with_another_mapping_is_reported_as_it_is(self) -> None:
        class Names:
            def __getitem__(self, name: str) -> int:
                return 0

        def fail(_: object) -> None:
            eval("1 // quantity", {}, cast(Any, Names()))

        for kind in ("django", "sqlalchemy"):
            with self.subTest(kind), Subject(kind) as subject:
                self.assertEqual(subject.process(then=fail), "deferred")
                self.assertRegex(stored_errors(subject.consumer), "^ZeroDivisionError")

    def check_cleanup(self, use: Callable[[Generator[None]], object]) -> None:
        """The handler's own generator must have ended while its error is still alive."""
        ended: list[object] = []

        def rows() -> Generator[None]:
            try:
                yield
            finally:
                ended.append(True)

        gc.disable()
        self.addCleanup(gc.enable)
        for database in self.databases():
            ended.clear()
            try:
                testing.deliver(database, "c", message(), lambda *_: use(rows()))
            except RuntimeError:
                self.assertTrue(ended)
            else:
                self.fail("the handler has not failed")

    def test_a_generator_that_has_passed_through_a_decorator_is_still_ended(self) -> None:
        def decorated(*arguments: Any) -> None:
            fail_holding(*arguments)

        self.check_cleanup(decorated)

    def test_a_wrapped_generator_that_feeds_an_unfinished_one_is_still_ended(self) -> None:
        def chunks(items: Iterable[object]) -> Generator[None]:
            for _ in items:
                yield

        def save(items: Iterable[object]) -> None:
            fail_holding(chunks(items))

        self.check_cleanup(lambda rows: save(enumerate(rows)))
        self.check_cleanup(lambda rows: save(csv.DictReader(map(str, rows), ["name"])))

    def test_a_wrapped_generator_is_still_ended_together_with_an_unrelated_one(self) -> None:
        def fail(*_: object) -> None:
            fail_holding(it for it in "ab")

        def in_variable(rows: Iterator[None]) -> None:
            known, rows = dict.fromkeys(map(str, range(20_000))), cast(Any, enumerate(rows))
            next(rows)
            fail(known)

        def in_attribute(rows: Iterator[None]) -> None:
            importer = SimpleNamespace(rows=rows)
            del rows
            next(importer.rows)
            fail()

        def in_closure(rows: Iterator[None]) -> None:
            readers = {"rows": (lambda source: lambda: next(source))(rows)}
            del rows
            readers["rows"]()
            fail()

        def beside_a_table(rows: Iterator[None]) -> None:
            table = [list(map(str, range(100))) for _ in range(100)]
            job = SimpleNamespace(readers=[rows])
            del rows
            next(job.readers[0])
            fail(table)

        self.check_cleanup(beside_a_table)
        self.check_cleanup(in_closure)
        self.check_cleanup(in_variable)
        self.check_cleanup(in_attribute)

    def test_a_generator_expression_for_executemany_costs_the_handler_no_variables(self) -> None:
        def fail(_: object, database: Any) -> None:
            divisor = 0
            with database.cursor() as cursor:
                cursor.executemany("select 1 / %s", ((it,) for it in [divisor] * 50_000))

        self.assertIn("divisor", variables_after(postrider.django.Database(), fail))

    def test_a_generator_that_a_finished_coroutine_holds_is_still_ended(self) -> None:
        async def upload(rows: Iterator[None]) -> None:
            fail_holding(rows)

        self.check_cleanup(lambda rows: asyncio.run(upload(rows)))

    def test_a_generator_that_feeds_a_failed_one_is_still_ended(self) -> None:
        def parse(rows: Iterator[None]) -> Iterator[None]:
            yield next(rows)
            raise RuntimeError("a bad row")

        self.check_cleanup(lambda rows: list(parse(rows)))
