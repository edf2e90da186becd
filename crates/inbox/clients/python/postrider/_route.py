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
    route = _named(message.headers) or _dead_lettered(message.headers, message.routing_key)
    return changed(message, exchange=route[0], routing_key=route[1]) if route else message


def _dead_lettered(headers: Mapping[str, Any], queue: str) -> _Route | None:
    """The route by which the message had reached `queue` before the broker dead-lettered it."""
    deaths = headers.get("x-death")
    for death in deaths if isinstance(deaths, list) else ():
        match death:
            case {"queue": name, "exchange": str(exchange), "routing-keys": [str(key), *_]}:
                if name == queue and exchange:
                    return exchange, key
    return None


def _named(headers: Mapping[str, Any]) -> _Route | None:
    exchange, key = headers.get("postrider_exchange"), headers.get("postrider_routing_key")
    return (exchange, key) if isinstance(exchange, str) and isinstance(key, str) else None
