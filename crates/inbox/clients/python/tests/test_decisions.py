"""Runs the table of decisions that all libraries share. It needs no server."""

import json
import logging
import unittest
from pathlib import Path
from typing import Any
from uuid import uuid4

import psycopg
from manual import Manual

from postrider import Limits, Message
from postrider._handling.job import Job, Taken
from postrider._handling.result import Kind, Result
from postrider._telemetry.metrics import _COUNTERS, metrics_of
from postrider._telemetry.status import SUBSCRIPTION

CASES = json.loads((Path(__file__).resolve().parents[3] / "tests/decisions.json").read_text())


def result_of(kind: Kind, case: dict[str, Any]) -> Result:
    error = psycopg.errors.lookup(case.get("sqlstate", "P0001"))()
    return Result(kind, "out of stock", error)


class Decisions(unittest.TestCase):
    def test_every_case(self) -> None:
        for case in CASES:
            for mode in [] if case.get("rust") else case["modes"]:
                with self.subTest(case["name"], mode=mode):
                    self.assertEqual(self.observe(case, mode), case["expect"])

    def observe(self, case: dict[str, Any], mode: str) -> dict[str, object]:
        outcomes: list[str] = []

        def on_outcome(_: Message, outcome: str, seconds: float) -> None:
            outcomes.append(outcome)
            raise RuntimeError("an error of the callback must change nothing")

        consumer = str(uuid4())
        processor = Manual(consumer, "", Limits(attempts=12), on_outcome=on_outcome)
        runner, metrics = processor.runner, metrics_of(consumer, "")
        assert metrics, "the test needs OpenTelemetry"
        status = runner.reporter.status
        taken = Taken(1, case.get("retry", 1), "", None, None) if mode == "retry" else None
        headers = {} if case.get("in_place") else {"aggregate_type": "order", "aggregate_id": "1"}
        job = Job(Message("E-1", b"", headers=headers), taken=taken)
        with runner.reporter.consuming(None), self.assertLogs("postrider", "DEBUG") as logs:
            status._clear(SUBSCRIPTION)
            for kind in case["history"] * case.get("times", 1):
                runner.decide(job, result_of(kind, case))
            outcomes.clear()
            logs.records.clear()
            logging.getLogger("postrider").debug("assertLogs needs at least one record")
            before = {name: metrics._values[name] for name in _COUNTERS}

            runner.decide(job, result_of(case["result"], case))
            self.assertEqual(metrics.value("connected"), int(status.reason != "database"))
            counted = [name for name in before for _ in range(metrics._values[name] - before[name])]
            observed = {
                "step": job.step.action,
                "reason": job.step.reason,
                "pause_ms": round(job.step.pause * 1000),
                "alone": job.alone,
                "status": status.reason,
                "outcome": " ".join(outcomes),
                "log": " ".join(it.levelname.lower() for it in logs.records if "E-1" in it.getMessage()),
                "metrics": sorted(counted),
            }
        return {name: value for name, value in observed.items() if value}
