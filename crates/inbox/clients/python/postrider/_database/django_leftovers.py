"""Ends what a failed handler has left on Django's connection, and decides whether that can be used again."""

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakSet

from . import current, frames, generators
from .cursors import ServerCursors, is_open, recording

_LEFT_OPEN = "the handler has left an atomic() block open: finish or close its generator before you return"


class Leftovers:
    """Serves one transaction. It knows about cursors only if its handlers run inside `recording`."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._server_cursors = ServerCursors()
        #: A client-side cursor matters only while something refers to it.
        self._cursors: WeakSet[object] = WeakSet()
        self._is_in_doubt = False

    @contextmanager
    def recording(self) -> Iterator[None]:
        with (
            self._server_cursors.recording(self._connection, "chunked_cursor"),
            self._server_cursors.recording(self._connection.connection, "server_cursor_factory"),
            recording(self._connection, "cursor", self._cursors.add),
        ):
            yield

    @contextmanager
    def around_handler(self) -> Iterator[None]:
        """Lets the generators of a failed handler run their cleanup while its transaction is still open."""
        connection = self._connection
        depth = len(connection.atomic_blocks)
        try:
            yield
            if len(connection.atomic_blocks) > depth:
                raise RuntimeError(_LEFT_OPEN)  # Django would not commit.
        except BaseException as error:
            self._is_in_doubt = self._server_cursors.are_open()
            with connection.execute_wrapper(self._run_cleanup):
                self._end_generators(error, depth)
            raise

    def need_new_connection(self) -> bool:
        """Call this after the transaction. A generator that is still inside `atomic()` keeps it open."""
        return current.has_failed_handler() and (
            self._is_in_doubt
            or self._server_cursors.are_open()
            or self._has_cursor()
            or self._connection.in_atomic_block
        )

    def _end_generators(self, error: BaseException, depth: int) -> None:
        """`depth` is the number of `atomic()` blocks that were open before the handler."""
        try:
            if len(self._connection.atomic_blocks) > depth or self._has_cursor():
                frames.release_all(error)
            else:
                generators.release_generators(error)
        except BaseException:
            self._is_in_doubt = True
            raise
        finally:
            if len(self._connection.atomic_blocks) > depth:
                gc.collect()  # The generator may be part of a reference cycle.

    def _has_cursor(self) -> bool:
        return any(map(is_open, self._cursors))

    def _run_cleanup(self, execute: Callable[..., object], *arguments: object) -> object:
        # The statement fails if the transaction is aborted. The session then keeps what it should release.
        self._is_in_doubt = True
        return execute(*arguments)
