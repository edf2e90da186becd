"""Places an order, as a web request would: checkout.py ORDER CENTS SECONDS_TO_PAY"""

import sys
from datetime import timedelta
from os import environ

import psycopg

from orders import place

order, cents, seconds = sys.argv[1:]
with psycopg.connect(environ["DATABASE_URL"], autocommit=True) as db:
    place(db, order, int(cents), timedelta(seconds=int(seconds)))
