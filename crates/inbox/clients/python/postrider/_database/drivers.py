"""Looks at the connections of psycopg, psycopg2 and asyncpg from outside the thread or task that uses them.

A `driver` is a psycopg or psycopg2 connection, SQLAlchemy's wrapper of an asynchronous connection, or None.
None of them has a client-side timeout, but each ends a wait with an error when its socket is shut down.
"""

import asyncio
import socket
import sys
import threading
from types import FrameType
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus

#: How often, and after how many seconds each, a connection must be found busy. Meanwhile another thread can
#: finish its statement, and an event loop can close a generator that nothing refers to.
_BUSY_LOOKS, _BUSY_PAUSE = 20, 0.01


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


async def close_if_left_busy(driver: Any) -> bool:
    """Closes a psycopg connection that is in the middle of a result or a COPY which nobody continues.

    Its next statement would wait for the driver's lock, even after a shutdown of the socket.
    """
    connection = _unwrap(driver)
    if not isinstance(connection, (psycopg.Connection, psycopg.AsyncConnection)):
        return False
    for _ in range(_BUSY_LOOKS):
        is_busy = connection.lock.locked() or connection.pgconn.transaction_status == TransactionStatus.ACTIVE
        if not is_busy or _is_in_use(driver):
            return False
        if isinstance(connection, psycopg.AsyncConnection):
            await asyncio.sleep(_BUSY_PAUSE)
        else:
            threading.Event().wait(_BUSY_PAUSE)
    connection.pgconn.finish()
    replace_lock(connection)
    return True


def _is_in_use(driver: Any) -> bool:
    """Whether a thread or task that has outlived its handler is running a statement."""
    connection = _unwrap(driver)
    if isinstance(connection, psycopg.Connection):
        awaited_ones = map(_awaited_in, sys._current_frames().values())
        return any(getattr(it, "pgconn", None) is connection.pgconn for it in awaited_ones)
    for task in asyncio.all_tasks():
        awaited: Any = task.get_coro()
        while frame := getattr(awaited, "cr_frame", None):
            pgconn = getattr(frame.f_locals.get("self"), "pgconn", None) if _is_wait(frame) else None
            if pgconn is connection.pgconn:
                return True
            awaited = awaited.cr_await
    return bool(getattr(connection, "_is_waiting", False))


def _is_wait(frame: FrameType) -> bool:
    modules = ("psycopg.connection", "psycopg.connection_async")
    return frame.f_code.co_name == "wait" and frame.f_globals.get("__name__") in modules


def replace_lock(connection: Any) -> None:
    """Keeps later calls on a psycopg connection that is no longer usable from waiting before they fail."""
    connection.lock = asyncio.Lock() if isinstance(connection, psycopg.AsyncConnection) else threading.Lock()


def awaited_by(thread: int) -> Any:
    """The connection for which a thread is waiting, or None.

    A pool can test a connection before it hands it out. Only the stack shows which connection that is.
    """
    return _awaited_in(sys._current_frames().get(thread))


def _awaited_in(frame: FrameType | None) -> Any:
    while frame:
        if _is_wait(frame):
            return frame.f_locals.get("self")
        if frame.f_code.co_name == "do_ping":  # SQLAlchemy calls psycopg2, which has no Python frames.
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
