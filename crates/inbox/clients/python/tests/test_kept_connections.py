"""A failed handler loses its connection only if it has left a cursor open. Needs DATABASE_URL."""

from collections.abc import Callable
from typing import Any

from sqlalchemy import StaticPool, text
from subjects import Subject, for_each
from test_commits import Quiet, stored_errors
from test_leftovers import driver_of, read_with_cursor

KINDS = ("django", "sqlalchemy", "asyncpg", "sqlalchemy asyncio")
ROWS = "select generate_series(1, 500)"
CONFLICT = "do $$ begin raise serialization_failure; end $$"

#: The work of a handler, which takes the kind and the handler's second argument. It returns what stays alive.
Work = Callable[[str, Any], object]


def execute(kind: str, database: Any, query: str = ROWS) -> object:
    return database.cursor().execute(query) if kind == "django" else database.execute(text(query))


def iterate(kind: str, database: Any) -> Any:
    if kind == "django":
        return read_with_cursor(kind, database)
    return database.execute(text(ROWS), execution_options={"yield_per": 50})


def read_one_row(kind: str, database: Any) -> object:
    next(rows := iterate(kind, database))
    return rows


class KeptConnections(Quiet):
    def check(self, work: Work, is_kept: bool, error: str = "", kinds: tuple[str, ...] = KINDS) -> None:
        """The first attempt does the work and then fails, with the statement `error` if there is one."""

        def check_kind(kind: str) -> None:
            alive: list[object] = []

            def fail_once(database: Any) -> None:
                if not alive:
                    alive.append(work(kind, database))
                    execute(kind, database, error or "select 1")
                    raise RuntimeError("a bad row")

            handler = (lambda session: session.run_sync(fail_once)) if "async" in kind else fail_once
            with Subject(kind, poolclass=StaticPool) as subject:
                self.assertEqual(subject.process("create temporary table state ()"), "process")
                self.assertEqual(
                    subject.process(then=handler), "process" if error == CONFLICT else "deferred"
                )
                self.assertEqual(len(alive), 1)
                outcome = subject.process("select count(*) from state")
                self.assertEqual(outcome == "process", is_kept, stored_errors(subject.consumer))

        for_each(self, check_kind, kinds)

    def test_an_exception_keeps_the_session(self) -> None:
        self.check(execute, is_kept=True)

    def test_an_sql_error_keeps_the_session(self) -> None:
        self.check(execute, is_kept=True, error="select 1 / 0")

    def test_a_conflict_keeps_the_session(self) -> None:
        self.check(execute, is_kept=True, error=CONFLICT)

    def test_a_finished_iterator_keeps_the_session(self) -> None:
        self.check(lambda kind, database: list(iterate(kind, database)), is_kept=True)

    def test_an_open_iterator_ends_the_session(self) -> None:
        self.check(read_one_row, is_kept=False)

    def test_a_conflict_inside_an_iterator_ends_the_session(self) -> None:
        self.check(read_one_row, is_kept=False, error=CONFLICT)

    def test_an_open_cursor_of_the_driver_ends_the_session(self) -> None:
        def declare(kind: str, database: Any) -> object:
            return driver_of(kind, database).cursor("rows").execute(ROWS)

        self.check(declare, is_kept=False, kinds=("django", "sqlalchemy"))
