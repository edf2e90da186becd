"""A stand-in for a card provider. It keeps each charge and refund as a file in the folder `ledger`."""

from http.server import BaseHTTPRequestHandler, HTTPServer
from os import environ
from pathlib import Path

LIMIT_CENTS = 100_000


class Cards(BaseHTTPRequestHandler):
    def do_PUT(self) -> None:
        """The path, such as /charge-42, is an idempotency key: repeating a request changes nothing."""
        cents = int(self.rfile.read(int(self.headers["Content-Length"])))
        if cents <= LIMIT_CENTS:
            Path("ledger", Path(self.path).name).write_text(str(cents))
        self.send_response(200 if cents <= LIMIT_CENTS else 402)
        self.end_headers()


Path("ledger").mkdir(exist_ok=True)
HTTPServer(("127.0.0.1", int(environ["CARDS_PORT"])), Cards).serve_forever()
