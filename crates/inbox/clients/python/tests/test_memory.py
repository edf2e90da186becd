"""Large messages are freed soon after they have been deferred."""

import gc
import logging
import tracemalloc
import unittest
from typing import Any

from subjects import KINDS, Subject

SIZE = 500_000


def fail(_: object) -> None:
    raise RuntimeError("a bad row")


class Memory(unittest.TestCase):
    def setUp(self) -> None:
        # A log record that a test keeps would keep its error.
        logging.disable()
        self.addCleanup(logging.disable, logging.NOTSET)
        self.addCleanup(gc.set_threshold, *gc.get_threshold())
        gc.set_threshold(0)  # The collector does not run by itself.
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)

    def check(self, *queries: str, then: Any = None) -> None:
        for kind in KINDS:
            with self.subTest(kind), Subject(kind) as subject:
                gc.collect()
                used = []
                for _ in range(8):
                    self.assertEqual(subject.process(*queries, then=then, body=bytes(SIZE)), "deferred")
                    traces = tracemalloc.take_snapshot().traces
                    used.append(sum(trace.size for trace in traces if trace.size >= SIZE))
                self.assertLess(max(used), 6 * SIZE, used)

    def test_a_handler_that_raises(self) -> None:
        self.check(then=fail)

    def test_a_statement_that_fails(self) -> None:
        self.check("select 1 / 0")
