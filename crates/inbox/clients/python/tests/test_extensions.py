"""A handler's error may pass through compiled code, whose frames have no bytecode. Needs DATABASE_URL."""

import gc
from collections.abc import Callable, Iterator
from traceback import walk_tb
from typing import Any

import msgpack
import psycopg
import yaml
from lxml import etree
from subjects import Subject
from test_adapters import URL, sql
from test_commits import Quiet

from postrider import PoisonError


def load_infinity() -> object:
    with psycopg.connect(URL) as connection:
        return connection.execute("select 'infinity'::date").fetchone()


def leave(_: object) -> None:
    raise SystemExit(3)


#: Each raises an error inside an extension that was built with Cython.
PARSERS: dict[str, Callable[[], object]] = {
    "lxml": lambda: etree.fromstring(b"<order>"),
    "msgpack": lambda: msgpack.unpackb(b"\xc1"),
    "PyYAML": lambda: yaml.load("[1", yaml.CSafeLoader),
    "psycopg": load_infinity,
}


def error_of(parse: Callable[[], object]) -> Exception:
    try:
        parse()
    except Exception as error:
        return error
    raise AssertionError("the input was accepted")


class Extensions(Quiet):
    def setUp(self) -> None:
        super().setUp()
        gc.disable()  # Only the library may end a generator.
        self.addCleanup(gc.enable)

    def fate(self, kind: str, fail: Callable[[], object]) -> Any:
        """Returns the stored reason and error of a handler that fails with an unfinished generator."""
        ended = []

        def rows() -> Iterator[None]:
            try:
                yield
            finally:
                ended.append(True)

        def handle(_: object) -> None:
            unfinished = rows()
            next(unfinished)
            fail()

        with Subject(kind) as subject:
            self.assertEqual(subject.process(then=handle), "deferred")
            self.assertEqual(ended, [True])
            query = "select reason || ' ' || last_error from postrider.inbox_deferred where consumer = %s"
            return sql(query, subject.consumer)

    def test_the_error_is_stored_and_generators_end(self) -> None:
        for name, parse in PARSERS.items():
            error = error_of(parse)
            files = [frame.f_code.co_filename for frame, _ in walk_tb(error.__traceback__)]
            self.assertTrue(any(it.endswith((".pyx", ".pxi")) for it in files), f"{name} is not compiled")
            for kind in ("django", "sqlalchemy"):
                with self.subTest(name, kind=kind):
                    self.assertIn(f"failed {type(error).__name__}", self.fate(kind, parse))

    def test_poison_that_such_an_error_has_caused_stays_poison(self) -> None:
        for name, parse in PARSERS.items():

            def give_up(parse: Callable[[], object] = parse) -> None:
                raise PoisonError("unreadable") from error_of(parse)

            for kind in ("django", "sqlalchemy"):
                with self.subTest(name, kind=kind):
                    self.assertEqual(self.fate(kind, give_up), "poison unreadable")

    def test_a_request_to_exit_passes_through(self) -> None:
        for kind in ("django", "sqlalchemy"):
            with self.subTest(kind), self.assertRaises(SystemExit):
                self.fate(kind, lambda: msgpack.unpackb(b"\x90", list_hook=leave))
