"""Carries the message that is being handled to `emit`, which names it as the cause of new events."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from .._model import Message, is_text

_columns: ContextVar[dict[str, str]] = ContextVar("postrider_cause")


@contextmanager
def caused_by(message: Message) -> Iterator[None]:
    ids = {"correlation_id": message.correlation_id, "causation_id": message.id}
    columns = {name: value for name, value in ids.items() if value and is_text(value)}
    token = _columns.set(columns)
    try:
        yield
    finally:
        columns.clear()  # A task that outlives the handler has a copy of the context.
        _columns.reset(token)


def default_columns() -> dict[str, str]:
    return dict(_columns.get({}))
