"""Runs the watchdog's table, which all libraries share. It needs no server."""

import json
import math
import unittest
from pathlib import Path

from postrider._watchdog.heartbeats import OBSERVE, TERMINATE
from postrider._watchdog.judge import Peers, judge, may_return, must_resign

TABLE = json.loads((Path(__file__).resolve().parents[3] / "tests/watchdog.json").read_text())


class Judge(unittest.TestCase):
    def test_verdicts(self) -> None:
        for case in TABLE["judge"]:
            facts = case.get("waiting", "yes"), case.get("traffic", True), case.get("answered", False)
            for phase in case["phases"]:
                with self.subTest(case["name"], phase=phase):
                    verdict = judge(phase, case["late"], case["seen"], *facts, case.get("stopping", False))
                    self.assertEqual(verdict, case["expect"])

    def test_giving_up_the_subscription(self) -> None:
        for case in TABLE["resign"]:
            times = case.get("joined_ago_s", math.inf), case.get("redelivered_ago_s", math.inf)
            peers = Peers(*times, case.get("partitions", False))
            with self.subTest(case["name"]):
                self.assertEqual(must_resign(case["unable_s"], 35, case["holds"], peers), case["expect"])

    def test_returning(self) -> None:
        for case in TABLE["return"]:
            with self.subTest(case["name"]):
                self.assertEqual(may_return(case["partitions"]), case["expect"])

    def test_statements(self) -> None:
        self.assertEqual(OBSERVE.replace("%s", "$1").splitlines(), TABLE["observe"])
        self.assertEqual(TERMINATE.replace("%s", "$1").splitlines(), TABLE["terminate"])
