#!/usr/bin/env python3
"""Example consumer: counts each message of a queue once, however often it is delivered.

DATABASE_URL=postgres://… AMQP_URL=amqp://… python3 worker.py QUEUE

A message that fails is retried for three days.
"""

import logging
import os
import signal
import sys
import threading

import psycopg

import postrider


def work(message: postrider.Message, database: psycopg.Connection[object]) -> None:
    database.execute("update report set counter = counter + 1 where id = 'daily'")


log = logging.getLogger("postrider")
log.addHandler(logging.StreamHandler(sys.stdout))
log.setLevel(logging.DEBUG)

stop = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stop.set())

postrider.consume(
    "report-worker",
    work,
    queue=sys.argv[1],
    database_url=os.environ["DATABASE_URL"],
    amqp_url=os.environ["AMQP_URL"],
    workers=8,  # More than the failures per second multiplied by the handler's timeout.
    stop=stop,
)
