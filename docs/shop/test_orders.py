from datetime import timedelta
from os import environ
from pathlib import Path

import psycopg
import pytest
from postrider import Message, testing

from orders import handle, place

PAYMENT = Message(id="P-1", body=b"{}", type="received", headers={"aggregate_id": "42", "event_version": 1})


@pytest.fixture
def db():
    with psycopg.connect(environ["DATABASE_URL"]) as db, db.transaction(force_rollback=True):
        testing.install(db)
        db.execute(Path(__file__).with_name("orders.sql").read_text())
        place(db, "42", 1999, timedelta(minutes=15))
        yield db


def test_a_payment_confirms_the_order_and_cancels_its_timer(db):
    assert testing.deliver(db, "orders", PAYMENT, handle) == "process"
    events = [(event.event_type, event.cancelled) for event in testing.emitted(db)]
    assert events == [("placed", False), ("overdue", True), ("confirmed", False)]


def test_a_late_payment_leaves_the_order_cancelled(db):
    _, overdue = testing.emitted(db)
    testing.deliver(db, "orders", overdue, handle)
    testing.deliver(db, "orders", PAYMENT, handle)
    assert db.execute("select status from orders").fetchall() == [("cancelled",)]
    assert [event.event_type for event in testing.emitted(db)] == ["placed", "overdue", "cancelled"]
