"""The orders service: confirms an order when it is paid, and cancels it when the payment is overdue."""

import signal
import threading
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from os import environ
from typing import Any

import postrider
from psycopg import Connection


def place(db: Connection[Any], order: str, cents: int, pay_within: timedelta) -> None:
    """The order, its event and its timer commit together."""
    request = f"checkout-{order}"
    with db.transaction():
        db.execute("insert into orders (id, cents) values (%s, %s)", [order, cents])
        postrider.emit(
            db, "order", order, "placed", {"cents": cents}, event_version=2, correlation_id=request
        )
        postrider.schedule(db, "order", order, "overdue", {}, pay_within, correlation_id=request)


def handle(message: postrider.Message, db: Connection[Any]) -> None:
    order = message.headers["aggregate_id"]
    match message.type, message.headers["event_version"]:
        case "received", 1:
            close(db, order, "confirmed")
        case "overdue", 1:
            close(db, order, "cancelled")
        case "received" | "overdue", version:
            raise postrider.PoisonError(f"unknown version {version} of {message.type}")


def close(db: Connection[Any], order: str, status: str) -> None:
    """The payment and the timer can both arrive, and the first one decides."""
    update = "update orders set status = %s where id = %s and status = 'pending'"
    if db.execute(update, [status, order]).rowcount:
        postrider.cancel_timer(db, "order", order, "overdue")
        postrider.emit(db, "order", order, status, {})


def serve_probe(status: postrider.Status) -> None:
    class Probe(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200 if status.ready else 503)
            self.end_headers()
            self.wfile.write(str(status).encode())

    server = ThreadingHTTPServer(("127.0.0.1", int(environ["ORDERS_PORT"])), Probe)
    threading.Thread(target=server.serve_forever, daemon=True).start()


if __name__ == "__main__":
    status, stop = postrider.Status(), threading.Event()
    serve_probe(status)
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    postrider.consume(
        "orders",
        handle,
        queue="orders",
        database_url=environ["DATABASE_URL"],
        amqp_url=environ["AMQP_URL"],
        status=status,
        stop=stop,
    )
