"""Decides whether an ORM's connection can be used again after a handler has failed.

The handler's error keeps its variables alive. If one of them leads to an open server-side cursor, the garbage
collector would close that cursor in the middle of another transaction, and so abort it. Other cursors hold
their rows in memory. `drivers.close_if_left_busy` deals with an unfinished stream or COPY.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from . import current


class ServerCursors:
    """The server-side cursors that have been opened in one transaction."""

    def __init__(self) -> None:
        self._opened: list[object] = []

    def add(self, cursor: object) -> None:
        self._opened.append(cursor)

    def recording(self, owner: object, factory: str) -> AbstractContextManager[None]:
        return recording(owner, factory, self.add)

    def are_open(self) -> bool:
        return any(map(is_open, self._opened))

    def are_left_behind(self) -> bool:
        return current.has_failed_handler() and self.are_open()


@contextmanager
def recording(owner: object, factory: str, add: Callable[[object], None]) -> Iterator[None]:
    """Adds the cursors that the attribute `factory` of `owner` creates, if there is such an attribute."""
    create = getattr(owner, factory, None)
    if create is None:
        yield
        return

    def create_and_add(*arguments: Any, **options: Any) -> object:
        add(cursor := create(*arguments, **options))
        return cursor

    is_inherited = factory not in vars(owner)
    setattr(owner, factory, create_and_add)
    try:
        yield
    finally:
        setattr(owner, factory, create)
        if is_inherited:
            delattr(owner, factory)


def is_open(cursor: object) -> bool:
    # SQLAlchemy's wrapper of an asynchronous cursor drops that cursor when it is closed.
    inner = getattr(cursor, "_cursor", cursor)
    return inner is not None and not getattr(inner, "closed", False)
