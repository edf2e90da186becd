"""Looks at the connections of psycopg, psycopg2 and asyncpg from outside the thread or task that uses them.

A `driver` is a psycopg or psycopg2 connection, SQLAlchemy's wrapper of an asynchronous connection, or None.
None of them has a client-side timeout, but each ends a wait with an error when its socket is shut down.
"""

import socket
import struct
import sys
from types import FrameType
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus

#: The fields `tcpi_bytes_acked` and `tcpi_bytes_received` of Linux's `struct tcp_info`.
_TCP_BYTES = struct.Struct("120xQQ")


def shut_down(driver: Any) -> bool:
    """Returns false if the connection is closed or of an unknown kind."""
    try:
        descriptor = _descriptor(driver)
        with socket.socket(fileno=socket.dup(descriptor)) as copy:
            # If the connection has been closed meanwhile, the descriptor may belong to another one.
            if _descriptor(driver) == descriptor:
                copy.shutdown(socket.SHUT_RDWR)
    except Exception:
        return False
    return True


def backend_pid(driver: Any) -> int | None:
    connection = _unwrap(driver)
    try:
        is_asyncpg = hasattr(connection, "get_server_pid")
        return int(connection.get_server_pid() if is_asyncpg else connection.info.backend_pid)
    except Exception:
        return None


def traffic(driver: Any) -> tuple[int, int] | None:
    """The bytes that the connection has received and sent. Only Linux counts them, and only for TCP."""
    if sys.platform != "linux":
        return None
    try:
        with socket.socket(fileno=socket.dup(_descriptor(driver))) as copy:
            info = copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_BYTES.size)
        sent, received = _TCP_BYTES.unpack(info)
    except Exception:
        return None
    return (received, sent) if received else None


def is_waiting(driver: Any) -> bool | None:
    """Whether the connection is waiting for the server. Returns None if that is unknown."""
    # The status of a psycopg connection is also ACTIVE while a handler works on the rows of a stream.
    if isinstance(driver, psycopg.Connection):
        awaited = map(_awaited_in, sys._current_frames().values())
        return any(getattr(it, "pgconn", None) is driver.pgconn for it in awaited)
    if hasattr(driver, "_is_waiting"):
        return bool(driver._is_waiting)
    try:
        if hasattr(_unwrap(driver), "get_server_pid"):
            return bool(driver._execute_mutex.locked())
        return bool(_unwrap(driver).info.transaction_status == TransactionStatus.ACTIVE)
    except Exception:
        return None


def awaited_by(thread: int) -> Any:
    """The connection for which a thread is waiting, or None.

    A pool can test a connection before it hands it out. Only the stack shows which connection that is.
    """
    return _awaited_in(sys._current_frames().get(thread))


def _awaited_in(frame: FrameType | None) -> Any:
    while frame:
        function = frame.f_code.co_name
        if function == "wait" and frame.f_globals.get("__name__") == "psycopg.connection":
            return frame.f_locals.get("self")
        if function == "do_ping":  # SQLAlchemy calls psycopg2, which has no Python frames.
            return frame.f_locals.get("dbapi_connection")
        frame = frame.f_back
    return None


def _unwrap(driver: Any) -> Any:
    return getattr(driver, "driver_connection", driver)


def _descriptor(driver: Any) -> int:
    connection = _unwrap(driver)
    if hasattr(connection, "get_server_pid"):
        connection = connection._transport.get_extra_info("socket")
    return int(connection.fileno())
