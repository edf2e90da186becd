"""Runs the watchdog's table, which all libraries share. It needs no server."""

import json
import unittest
from pathlib import Path

from postrider._watchdog.heartbeats import OBSERVE, TERMINATE
from postrider._watchdog.judge import judge, must_resign

TABLE = json.loads((Path(__file__).resolve().parents[3] / "tests/watchdog.json").read_text())


class Judge(unittest.TestCase):
    def test_verdicts(self) -> None:
        for case in TABLE["judge"]:
            facts = case.get("waiting", "yes"), case.get("traffic", True), case.get("answered", False)
            for phase in case["phases"]:
                with self.subTest(case["name"], phase=phase):
                    self.assertEqual(judge(phase, case["late"], case["seen"], *facts), case["expect"])

    def test_giving_up_the_subscription(self) -> None:
        for case in TABLE["resign"]:
            with self.subTest(case["name"]):
                self.assertEqual(must_resign(case["unable_s"], 35, case["holds"]), case["expect"])

    def test_statements(self) -> None:
        self.assertEqual(OBSERVE.replace("%s", "$1").splitlines(), TABLE["observe"])
        self.assertEqual(TERMINATE.replace("%s", "$1").splitlines(), TABLE["terminate"])
