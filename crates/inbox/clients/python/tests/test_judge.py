"""Runs the table of deadlines, which all libraries share. It needs no server."""

import json
import math
import unittest
from pathlib import Path

from postrider import Limits
from postrider._database import sql
from postrider._deadlines.judge import Peers, judge, may_return, must_resign

TABLE = json.loads((Path(__file__).resolve().parents[3] / "tests/deadlines.json").read_text())


class Judge(unittest.TestCase):
    def test_verdicts(self) -> None:
        for case in TABLE["judge"]:
            facts = [case.get(name, False) for name in ("answered", "ended", "stopping")]
            for phase in case["phases"]:
                with self.subTest(case["name"], phase=phase):
                    verdict = judge(phase, case["late"], *facts)
                    self.assertEqual(verdict, case["expect"])

    def test_giving_up_the_subscription(self) -> None:
        for case in TABLE["resign"]:
            times = case.get("joined_ago_s", math.inf), case.get("redelivered_ago_s", math.inf)
            peers = Peers(*times, case.get("partitions", False), case.get("alone", False))
            with self.subTest(case["name"]):
                self.assertEqual(must_resign(case["unable_s"], 35, case["holds"], peers), case["expect"])

    def test_returning(self) -> None:
        for case in TABLE["return"]:
            with self.subTest(case["name"]):
                self.assertEqual(may_return(case["partitions"]), case["expect"])

    def test_statements(self) -> None:
        def expected(*names: str) -> str:
            return "".join(TABLE[name] for name in names).format(S=30000, I=62000, LOCK=3000)

        self.assertEqual(sql.call_setup(Limits(), 20, 3, True)[1], expected("call_setup"))
        self.assertEqual(
            sql.call_setup(Limits(), 20, 3, False)[1], expected("call_setup", "call_without_proof")
        )
