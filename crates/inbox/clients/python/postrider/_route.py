"""The exchange and routing key of a message that has returned to a queue through the default exchange.

The libraries of all languages are tested against the same cases, in crates/inbox/tests/routes.json.
"""

from collections.abc import Mapping
from typing import Any

from ._model import Message, changed

_Route = tuple[str, str]


def with_original_route(message: Message) -> Message:
    if message.exchange:
        return message
    # A route through the default exchange comes last, because it may be that of an earlier return.
    parked = _parked(message)
    if parked and parked[0]:
        route: _Route | None = parked
    else:
        queue = parked[1] if parked else message.routing_key
        route = _named(message.headers, "postrider") or _dead_lettered(message.headers, queue) or parked
    return changed(message, exchange=route[0], routing_key=route[1]) if route else message


def _parked(message: Message) -> _Route | None:
    """Ignores headers that were copied from another message. Releases before 0.12 recorded no id."""
    headers = message.headers
    if "inbox_parked_message_id" in headers:
        is_own = headers["inbox_parked_message_id"] == message.id
    else:
        is_own = headers.get("inbox_parked_queue") == message.routing_key
    return _named(headers, "inbox_parked") if is_own else None


def _dead_lettered(headers: Mapping[str, Any], queue: str) -> _Route | None:
    """The route by which the message had reached `queue` before the broker dead-lettered it."""
    deaths = headers.get("x-death")
    for death in deaths if isinstance(deaths, list) else ():
        match death:
            case {"queue": name, "exchange": str(exchange), "routing-keys": [str(key), *_]}:
                if name == queue and exchange:
                    return exchange, key
    return None


def _named(headers: Mapping[str, Any], prefix: str) -> _Route | None:
    exchange, key = headers.get(f"{prefix}_exchange"), headers.get(f"{prefix}_routing_key")
    return (exchange, key) if isinstance(exchange, str) and isinstance(key, str) else None
