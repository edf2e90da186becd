"""Closes a processor while other threads use it. Needs DATABASE_URL, as test_adapters.py does."""

import logging
import threading
import time
import unittest
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any
from unittest.mock import patch

import psycopg
from test_adapters import URL, message

from postrider import Processor, Transaction
from postrider._database.adapters import Pool


class HeldHeartbeats:
    """An application's database, in which a heartbeat gets no connection until `proceed` is set."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self.waiting, self.proceed, self.ended = threading.Event(), threading.Event(), threading.Event()
        self.transactions = 0

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        if threading.current_thread().name == "postrider-heartbeat":
            self.waiting.set()
            self.proceed.wait(60)
        with self._pool.transaction() as transaction:
            yield transaction
        self.transactions += 1

    def release(self) -> None:
        self.ended.set()


@patch.multiple("postrider._watchdog.patrol", TICK=0.05, _SLOW=0.05)
@patch("postrider._watchdog.heartbeats.INTERVAL", 0.05)
class Closing(unittest.TestCase):
    def setUp(self) -> None:
        logging.disable()
        self.addCleanup(logging.disable, logging.NOTSET)
        self.pool = Pool(URL)
        self.addCleanup(self.pool.close)

    def test_no_heartbeat_uses_the_database_afterwards(self) -> None:
        database = HeldHeartbeats(self.pool)
        with (
            patch("postrider._processor._HEARTBEAT_WAIT", 60),
            closing(Processor("c", database=database)) as processor,
        ):
            processor.process(message(), lambda *_: database.waiting.wait(60))
            threading.Timer(0.2, database.proceed.set).start()
        transactions = database.transactions
        self.assertTrue(database.proceed.is_set())
        self.assertTrue(database.ended.wait(60))
        self.assertEqual(database.transactions, transactions)

    def test_a_heartbeat_that_cannot_connect_does_not_hold_it_up(self) -> None:
        database = HeldHeartbeats(self.pool)
        with closing(Processor("c", database=database)) as processor:
            processor.process(message(), lambda *_: database.waiting.wait(60))
            started = time.monotonic()
        self.assertLess(time.monotonic() - started, 30)
        database.proceed.set()
        self.assertTrue(database.ended.wait(60))

    def test_a_transaction_is_rolled_back_and_its_own_thread_frees_the_connection(self) -> None:
        with (
            self.assertRaises(psycopg.OperationalError),
            self.pool.transaction() as transaction,
            ThreadPoolExecutor() as other,
        ):
            transaction.fetch("select pg_advisory_xact_lock(8)", [], setup=["select"])
            (connection,) = self.pool._open
            other.submit(self.pool.close).result()
            was_freed = connection.closed
            with psycopg.connect(URL, options="-c lock_timeout=60s") as waiter:
                got_lock = waiter.execute("select pg_advisory_xact_lock(8)").rowcount
        self.assertFalse(was_freed)
        self.assertTrue(got_lock)
        self.assertTrue(connection.closed)

    def test_a_connection_that_was_being_opened_is_not_kept(self) -> None:
        connection = psycopg.connect(URL, autocommit=True)

        def connect(*_: object, **__: object) -> Any:
            self.pool.close()
            return connection

        with patch.object(psycopg.Connection, "connect", connect), self.pool.transaction():
            pass
        self.assertTrue(connection.closed)
