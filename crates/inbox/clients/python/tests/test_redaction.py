"""Needs DATABASE_URL: a fresh database with the outbox and the inbox."""

import unittest
from contextlib import suppress
from typing import Any

from sqlalchemy import Column, Integer, Text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import DeclarativeBase
from subjects import KINDS, Subject
from test_adapters import sql

# The stack shows the lines of this file, so no statement may spell this out.
CARD = "4111-1111"
TABLE = "create temporary table cards (id integer primary key, number text check (number = ''))"
INSERT = f"insert into cards values (1, '{CARD}')"


class Base(DeclarativeBase):
    pass


class Card(Base):
    __tablename__ = "cards"
    id = Column(Integer, primary_key=True)
    number = Column(Text)


def autoflush(session: Any) -> None:
    session.add(Card(id=1, number=CARD))
    session.query(Card).all()


def ignore(session: Any) -> None:
    with suppress(IntegrityError):
        autoflush(session)


def quote(session: Any) -> None:
    try:
        autoflush(session)
    except IntegrityError as error:
        raise RuntimeError(f"cannot save the card: {error.orig}") from error


class RowData(unittest.TestCase):
    def check(self, kind: str, *queries: str, then: Any = None) -> None:
        with Subject(kind) as subject, self.assertLogs("postrider") as logs:
            self.assertEqual(subject.process(TABLE, *queries, then=then), "deferred")
        stored = sql("select last_error from postrider.inbox_deferred where consumer = %s", subject.consumer)
        self.assertIn("Traceback", logs.output[0])
        for text in (stored, "".join(logs.output)):
            self.assertNotIn(CARD, text)
            self.assertIn("violates check constraint" if then is not ignore else "rolled back", text)

    def test_a_failed_statement_leaves_only_the_primary_message(self) -> None:
        for kind in KINDS:
            with self.subTest(kind):
                self.check(kind, INSERT)

    def test_an_error_that_quotes_it_is_shortened_too(self) -> None:
        for handler in (autoflush, ignore, quote):
            with self.subTest(handler.__name__):
                self.check("sqlalchemy", then=handler)
