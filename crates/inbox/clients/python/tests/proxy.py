"""A TCP proxy in front of the test's PostgreSQL server, whose connections can go silent."""

import select
import socket
import threading
import time
from contextlib import suppress

from sqlalchemy import make_url


class Proxy:
    def __init__(self, url: str) -> None:
        self._target = target = make_url(url)
        self._listener = socket.create_server(("127.0.0.1", 0))
        through = target.set(host="127.0.0.1", port=self._listener.getsockname()[1])
        self.url = through.render_as_string(hide_password=False)
        #: All open connections go silent when a client sends these bytes.
        self.cut_at: bytes | None = None
        #: Whether the sessions of silent connections stay on the server.
        self.lingers = True
        #: The maximum transfer rate of each connection, or None for no limit.
        self.bytes_per_second: int | None = None
        self.cuts = 0
        #: How many silent connections their clients have tried to use.
        self.used_while_silent = 0
        self._closed = threading.Event()
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def _accept(self) -> None:
        with self._listener:
            while not self._closed.is_set():
                if select.select([self._listener], [], [], 0.2)[0]:
                    threading.Thread(
                        target=self._relay, args=self._listener.accept()[:1], daemon=True
                    ).start()

    def _relay(self, client: socket.socket) -> None:
        cuts, address = self.cuts, (self._target.host, self._target.port or 5432)
        with client, socket.create_connection(address) as server, suppress(OSError):
            while True:
                source = select.select([client, server], [], [])[0][0]
                data = source.recv(65536)
                if source is client and self.cut_at and self.cut_at in data:
                    self.cut_at, self.cuts = None, self.cuts + 1
                if cuts != self.cuts:
                    break
                if not data:
                    return
                if self.bytes_per_second:
                    time.sleep(len(data) / self.bytes_per_second)
                (server if source is client else client).sendall(data)
            is_goodbye = data[:1] in (b"", b"X")
            self.used_while_silent += source is client and not is_goodbye
            if not self.lingers:
                server.close()
            if not is_goodbye:
                self._closed.wait()
