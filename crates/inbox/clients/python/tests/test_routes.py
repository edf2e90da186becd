"""Runs the table of routes that all libraries share."""

import json
import unittest
from pathlib import Path
from typing import Any

from postrider import Message
from postrider._route import with_original_route

CASES = json.loads((Path(__file__).resolve().parents[3] / "tests/routes.json").read_text())


def receive(headers: dict[str, Any], exchange: str, key: str) -> Message:
    return with_original_route(Message("E-1", b"", headers=headers, exchange=exchange, routing_key=key))


class Routes(unittest.TestCase):
    def test_a_message_keeps_its_route(self) -> None:
        for case in CASES:
            with self.subTest(case["name"]):
                headers = case["headers"]
                message = receive(headers, *case["delivered"])
                seen = [message, receive(headers, message.exchange, message.routing_key)]
                self.assertEqual([[it.exchange, it.routing_key] for it in seen], [case["expect"]] * 2)
