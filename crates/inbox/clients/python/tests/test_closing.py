"""Closes a processor while other threads use it. Needs DATABASE_URL, as test_adapters.py does."""

import logging
import unittest
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import patch

import psycopg
from test_adapters import URL

from postrider._database.adapters import Pool


class Closing(unittest.TestCase):
    def setUp(self) -> None:
        logging.disable()
        self.addCleanup(logging.disable, logging.NOTSET)
        self.pool = Pool(URL)
        self.addCleanup(self.pool.close)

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
