"""Django's adapter drops a connection that fails while it is being set up. Needs DATABASE_URL."""

from typing import Any

from django.db.backends.signals import connection_created
from subjects import Subject, for_each
from test_commits import Quiet


class ConnectionSetup(Quiet):
    def check(self, failing: str) -> None:
        """Only the first connection runs the statement `failing`. The handler needs a complete setup."""

        def check_kind(kind: str) -> None:
            statements = [failing]

            def set_up(connection: Any, **_: object) -> None:
                if connection.alias == subject.alias:
                    with connection.cursor() as cursor:
                        cursor.execute(statements.pop() if statements else "set app.is_set_up = on")

            with Subject(kind) as subject:
                connection_created.connect(set_up)
                subject.callback(connection_created.disconnect, set_up)
                self.assertEqual(subject.process("show app.is_set_up"), "process")
                self.assertEqual(statements, [])

        for_each(self, check_kind, ("django", "django pool"))

    def test_a_lost_connection(self) -> None:
        """While the server restarts, a pooler accepts a login and ends it at the first statement."""
        self.check("select pg_terminate_backend(pg_backend_pid())")

    def test_a_refused_statement(self) -> None:
        self.check("set role missing")
