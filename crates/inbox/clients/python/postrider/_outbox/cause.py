"""Carries the message that is being handled to `emit`, which names it as the cause of new events."""

from contextvars import ContextVar

from .._model import Message, is_text

_columns: ContextVar[dict[str, str]] = ContextVar("postrider_cause")


class CausedBy:
    """Surrounds the handler of a message."""

    def __init__(self, message: Message) -> None:
        self._columns = {"causation_id": message.id} if message.id and is_text(message.id) else {}
        if message.correlation_id and is_text(message.correlation_id):
            self._columns["correlation_id"] = message.correlation_id

    def __enter__(self) -> None:
        self._token = _columns.set(self._columns)

    def __exit__(self, *_: object) -> None:
        self._columns.clear()  # A task that outlives the handler has a copy of the context.
        _columns.reset(self._token)


def default_columns() -> dict[str, str]:
    return dict(_columns.get({}))
