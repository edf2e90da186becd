"""Runs the table of commits, which all libraries share. Needs DATABASE_URL."""

import unittest
from unittest.mock import patch

import psycopg
from test_adapters import URL, message, sql
from test_commits import TABLE

import postrider
from postrider import PoisonError
from postrider._database.proof import QUESTION, Proof, RolledBackError, UnknownOutcomeError, with_ticket
from postrider._database.routing import on_primary
from postrider._handling.job import Job
from postrider._handling.transaction import Record


class Table(unittest.TestCase):
    def test_statements(self) -> None:
        self.assertEqual(with_ticket("QUERY"), TABLE["ticket"])
        self.assertEqual(QUESTION.replace("%s", "$1"), TABLE["question"])

    def test_routing(self) -> None:
        for case in TABLE["routing"]:
            self.assertEqual(on_primary(case["statement"]), case["sent"])

    def test_the_helpers_mark_their_queries(self) -> None:
        execute = psycopg.Cursor.execute
        with (
            psycopg.connect(URL) as database,
            patch.object(psycopg.Cursor, "execute", autospec=True, side_effect=execute) as sent,
        ):
            postrider.begin(database, "routing", message()).complete(database)
            postrider.claim(database, "routing", message())
            postrider.cancel(database, postrider.emit(database, "order", 1, "placed", {}))
            postrider.cancel_timer(database, "order", 1, "idle")
            database.rollback()
        comments = [call.args[1].partition(" select")[0] for call in sent.call_args_list]
        self.assertEqual(comments, ["/*NO LOAD BALANCE*/"] * 6)

    def test_answers(self) -> None:
        errors = {"rolled_back": RolledBackError, "unknown": UnknownOutcomeError}
        for case in TABLE["answers"]:
            with self.subTest(case["answer"]):
                proof = Proof()
                self.assertEqual(proof.take_ticket("process@7 1/1"), "process")
                if case["expect"] in errors:
                    self.assertRaises(errors[case["expect"]], proof.accept, case["answer"])
                else:
                    proof.accept(case["answer"])
                    self.assertIsNone(proof.ticket)

    def test_batches(self) -> None:
        errors = {
            "ordinary": RuntimeError(),
            "poison": PoisonError("no such order"),
            "timeout": psycopg.errors.IdleInTransactionSessionTimeout(),
            "conflict": psycopg.errors.DeadlockDetected(),
        }
        for case in TABLE["batches"]:
            with self.subTest(case["name"]):
                record = Record(handlers=case["handlers"])
                record.fail(Job(message()), errors[case["error"]], case["state"])
                self.assertEqual(record.failure_counts, case["counts"])

    def test_a_server_answers_only_for_its_own_run(self) -> None:
        proof = Proof()
        with psycopg.connect(URL) as database:
            proof.take_ticket(database.execute(with_ticket("select 1")).fetchall()[0][0])
            self.assertEqual(database.execute(QUESTION, [proof.ticket]).fetchone(), ("nested",))
            self.assertEqual(sql(QUESTION, proof.ticket), "in progress")
        self.assertEqual(sql(QUESTION, proof.ticket), "committed")
        for number in (str(proof.ticket).split()[0], 2**40):
            self.assertEqual(sql(QUESTION, f"{number} 1/1"), "unknown")

    def test_a_question_that_has_reached_a_standby_is_repeated_in_a_transaction(self) -> None:
        proof = Proof()
        proof.take_ticket("process@7 1/1")
        self.assertRaises(RolledBackError, proof.confirm, lambda *_: "unknown", lambda *_: "aborted")
