"""Runs some of the other tests with the oldest dependencies that pyproject.toml allows. Needs libpq."""

import os
import re
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

TESTS = Path(__file__).resolve().parent


class Oldest(unittest.TestCase):
    def test_the_declared_versions_of_psycopg_and_pika_work(self) -> None:
        declared = re.findall(r'"(psycopg|pika)>=([\d.]+)', (TESTS.parent / "pyproject.toml").read_text())
        self.assertEqual(len(declared), 2)
        with tempfile.TemporaryDirectory() as folder:
            path = os.pathsep.join([folder, str(TESTS.parent)])
            environment = os.environ | {"PYTHONPATH": path, "PSYCOPG_IMPL": "python"}
            for command in (
                ["pip", "install", "--no-deps", "--target", folder, *map("==".join, declared)],
                ["unittest", "test_deferred.Blocking", "test_deferred.Asyncio", "test_urls"],
            ):
                result = subprocess.run(
                    [sys.executable, "-m", *command],
                    cwd=TESTS,
                    env=environment,
                    capture_output=True,
                    text=True,
                )
                self.assertEqual(result.returncode, 0, result.stderr)
