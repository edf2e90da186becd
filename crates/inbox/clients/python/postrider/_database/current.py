"""Lets an adapter tell the patrol about the transaction that it is running."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Protocol

from .proof import Ask


class Watched(Protocol):
    driver: Any
    is_aborted: bool
    has_failed_handler: bool

    def confirm_commit(self, ask: Ask, ask_in_transaction: Ask) -> None: ...
    def enter_hooks(self) -> None: ...
    def leave_hooks(self) -> None: ...


# The adapters reach the watch through the context, because the public protocols have no place for it.
watched: ContextVar[Watched | None] = ContextVar("postrider_watch", default=None)


def attach(driver: object) -> None:
    """Names the connection of the current transaction. Pass None before it goes back to a pool."""
    if watch := watched.get():
        watch.driver = driver


def is_aborted() -> bool:
    watch = watched.get()
    return watch is not None and watch.is_aborted


def has_failed_handler() -> bool:
    watch = watched.get()
    return watch is not None and watch.has_failed_handler


def confirm_commit(ask: Ask, ask_in_transaction: Ask) -> None:
    """Raises unless the server has committed. An adapter calls this before it runs the application's hooks.

    If it does not, the library asks in a further transaction.
    """
    if watch := watched.get():
        watch.confirm_commit(ask, ask_in_transaction)


@contextmanager
def running_hooks() -> Iterator[None]:
    """Surrounds the application's code that runs after a commit, which is never interrupted."""
    if watch := watched.get():
        watch.enter_hooks()
    try:
        yield
    finally:
        if watch:
            watch.leave_hooks()
