"""Runs the list of URLs that all libraries share. It connects to none of them."""

import json
import traceback
import unittest
from collections.abc import Callable
from pathlib import Path
from typing import Any

from psycopg.conninfo import conninfo_to_dict

from postrider._broker.url import brokers
from postrider._database.url import conninfo

CASES = json.loads((Path(__file__).resolve().parents[3] / "tests/urls.json").read_text())
MALFORMED = {
    "postgres": {
        "postgres://app:s3cret%zz@db/shop": "percent-encode",
        "postgres://app:a@s3cret@db/shop": "percent-encode",
        "postgres://app:s3cret@db/shop?schema=public": "schema",
    },
    "amqp": {"amqp://app:s3cret/a@mq": "percent-encode"},
}


class Urls(unittest.TestCase):
    def check(self, kind: str, read: Callable[[str], Any], compare: Callable[[Any, Any], None]) -> None:
        tolerated = [case for case in CASES["tolerated"][kind] if "python" in case["libraries"]]
        malformed = [{"url": url, "refused": text} for url, text in MALFORMED[kind].items()]
        for case in CASES[kind] + tolerated + malformed:
            with self.subTest(case["url"]):
                try:
                    meaning = read(case["url"])
                except ValueError as error:
                    self.assertIn(case.get("refused") or case["may_refuse"], str(error).lower())
                    self.assertNotIn("s3cret", traceback.format_exc())
                else:
                    self.assertNotIn("refused", case)
                    compare(meaning, case)

    def test_postgres(self) -> None:
        def compare(conninfo: str, case: dict[str, Any]) -> None:
            options: dict[str, Any] = conninfo_to_dict(conninfo)
            pairs = zip(options["host"].split(","), options.get("port", "").split(","), strict=True)
            self.assertEqual([[host, int(port or 5432)] for host, port in pairs], case["hosts"])
            expected = {"user": case["user"], "password": case["password"], "dbname": case["database"]}
            expected |= case.get("options", {})
            self.assertEqual({name: options.get(name) for name in expected}, expected)

        self.check("postgres", conninfo, compare)

    def test_amqp(self) -> None:
        def describe(broker: Any) -> dict[str, object]:
            return {
                "host": broker.host,
                "port": broker.port,
                "user": broker.credentials.username,
                "password": broker.credentials.password,
                "vhost": broker.virtual_host,
                "tls": broker.ssl_options is not None and broker.ssl_options.context.check_hostname,
            } | ({} if broker.heartbeat is None else {"heartbeat": broker.heartbeat})

        self.check(
            "amqp", brokers, lambda it, case: self.assertEqual(list(map(describe, it)), case["brokers"])
        )
