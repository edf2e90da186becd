"""What a failed handler leaves behind harms no other message. Needs DATABASE_URL."""

from contextlib import suppress
from typing import Any

from django.db import models
from sqlalchemy import text
from subjects import Subject, for_each
from test_commits import Quiet, stored_errors

ROWS = "select generate_series(1, 100000)"
BLOCKING = ("psycopg", "django", "django pool", "sqlalchemy")


class Relation(models.Model):  # type: ignore[misc]
    relname = models.TextField(primary_key=True)

    class Meta:
        app_label, db_table = "leftovers", "pg_class"


def driver_of(kind: str, database: Any) -> Any:
    return database.connection().connection if kind == "sqlalchemy" else database.connection


def read_with_cursor(kind: str, database: Any) -> Any:
    if "django" in kind:
        yield from Relation.objects.using(database.alias).iterator(chunk_size=2)
    elif kind == "sqlalchemy":
        with database.execute(text(ROWS), execution_options={"yield_per": 2}) as rows:
            yield from rows
    else:
        with database.cursor("rows") as cursor:
            yield from cursor.execute(ROWS)


def read_stream(kind: str, database: Any) -> Any:
    return driver_of(kind, database).cursor().stream(ROWS)


def read_copy(kind: str, database: Any) -> Any:
    with driver_of(kind, database).cursor().copy(f"copy ({ROWS}) to stdout") as copy:
        yield from copy


class Leftovers(Quiet):
    def check_failure_while_reading(self, read: Any) -> None:
        def check(kind: str) -> None:
            leftovers = []

            def fail(database: Any) -> None:
                leftovers.append(rows := read(kind, database))
                next(rows)
                raise RuntimeError("a bad row")

            def collect(_: object) -> None:
                """Does what the garbage collector can do at any time."""
                with suppress(Exception):
                    leftovers.pop().close()

            with Subject(kind) as subject:
                self.assertEqual(subject.process(then=fail), "deferred")
                self.assertEqual(subject.process(then=collect), "process")
                self.assertEqual(
                    (stored_errors(subject.consumer), leftovers), ("RuntimeError: a bad row", [])
                )

        for_each(self, check, BLOCKING)

    def test_a_cursor(self) -> None:
        self.check_failure_while_reading(read_with_cursor)

    def test_a_stream(self) -> None:
        self.check_failure_while_reading(read_stream)

    def test_a_copy(self) -> None:
        self.check_failure_while_reading(read_copy)

    def test_a_stream_with_asyncio(self) -> None:
        async def fail(database: Any) -> None:
            if hasattr(database, "sync_session"):
                database = (await (await database.connection()).get_raw_connection()).driver_connection
            rows = database.cursor().stream(ROWS)
            async for _ in rows:
                raise RuntimeError("a bad row")

        def check(kind: str) -> None:
            with Subject(kind) as subject:
                self.assertEqual((subject.process(then=fail), subject.process()), ("deferred", "process"))
                self.assertEqual(stored_errors(subject.consumer), "RuntimeError: a bad row")

        for_each(self, check, ("asyncio", "sqlalchemy asyncio"))

    def test_a_handler_that_returns_with_an_open_result_has_failed(self) -> None:
        leftovers = []

        def start(database: Any) -> None:
            leftovers.append(rows := database.cursor().stream(ROWS))
            next(rows)

        with Subject("psycopg") as subject:
            self.assertEqual((subject.process(then=start), subject.process()), ("deferred", "process"))
            self.assertIn("left a result or a COPY open", stored_errors(subject.consumer))
