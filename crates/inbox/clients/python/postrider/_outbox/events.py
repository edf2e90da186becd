"""Checks the arguments of the helpers that write to the outbox, and builds their statements."""

import json
import re
import warnings
from collections.abc import Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID, uuid4

from .._database.routing import on_primary
from .._database.sql import Statement
from .._telemetry import tracing
from . import cause

#: The relay drops headers with these names or the prefix `postrider_`, whatever their values.
_RESERVED = (
    "aggregate_type",
    "aggregate_id",
    "aggregate_seq",
    "event_version",
    "causation_id",
    "occurred_at",
    "traceparent",
    "payload_null",
)
_MOST_HEADER_BYTES = 1024 * 1024

_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+>")

# The json module cannot write a number from its text, so a decimal is first written as a marked string.
_MARK = uuid4().hex
_MARKED = re.compile(f'"{_MARK}([^"]*)"')


def emit(
    aggregate_type: str,
    aggregate_id: object,
    event_type: str,
    payload: object,
    columns: Mapping[str, object],
    function: str = "emit",
) -> Statement:
    named: dict[str, object] = {**cause.default_columns()}
    named.update((name, value) for name, value in columns.items() if value is not None)
    if not all(name.isidentifier() for name in named):
        raise ValueError(f"expected names of outbox columns, got {list(named)}")
    if "traceparent" not in named and (current := tracing.traceparent()):
        named["traceparent"] = current
    for name in named.keys() & {"correlation_id", "causation_id"}:
        named[name] = str(named[name])  # These columns are text, but `emit` returns a UUID.
    if "headers" in named:
        named["headers"] = _headers(named["headers"])
    expressions = dict.fromkeys(named, "%s")
    if "due_at" in named or function == "schedule":
        expressions["due_at"], named["due_at"] = _due(named.get("due_at"))
    arguments = "".join(f", {name} => {expression}" for name, expression in expressions.items())
    body = None if payload is None else _json(payload)
    return (
        on_primary(f"select postrider.{function}(%s, %s, %s, %s{arguments})::text"),
        [aggregate_type, _key(aggregate_id), event_type, body, *named.values()],
    )


def cancel(event_id: object) -> Statement:
    return on_primary("select postrider.cancel(%s::text)::text"), [
        None if event_id is None else str(event_id)
    ]


def cancel_timer(aggregate_type: str, aggregate_id: object, name: str) -> Statement:
    parameters = [aggregate_type, _key(aggregate_id), name]
    return on_primary("select postrider.cancel(%s::text, %s::text, %s::text)::text"), parameters


def _key(aggregate_id: object) -> str | None:
    if aggregate_id is None:
        return None
    text = str(aggregate_id)
    if isinstance(aggregate_id, type) or (not isinstance(aggregate_id, str) and _ADDRESS.search(text)):
        raise TypeError(
            f"the aggregate id {text} has no text of its own:"
            " pass a str, an int, a UUID or an object with a __str__ method"
        )
    return text


def _due(due_at: object) -> tuple[str, object]:
    """The SQL expression for a due time, and its parameter."""
    if isinstance(due_at, timedelta):
        return "clock_timestamp() + make_interval(secs => %s)", due_at.total_seconds()
    if isinstance(due_at, datetime) and due_at.tzinfo is None:
        raise ValueError("due_at needs a time zone: use datetime.now(timezone.utc), for example")
    # PostgreSQL converts dates and texts.
    if not isinstance(due_at, date | str):
        raise TypeError(f"due_at must be a datetime or a timedelta from now, got {type(due_at).__qualname__}")
    return "%s", due_at


def _headers(headers: object) -> str:
    """Refuses headers that no configuration of the relay accepts, and warns about nested ones."""
    if not isinstance(headers, Mapping):
        raise TypeError(f"headers must be a dict, got {type(headers).__qualname__}")
    text = _json(dict(headers))
    parsed = json.loads(text)
    # With message.flat_headers, the relay drops nested values before it checks the rest.
    members = {name: value for name, value in parsed.items() if not isinstance(value, dict | list)}
    for name in members:
        if name in ("CC", "BCC"):
            raise ValueError(f"RabbitMQ routes by the header {name!r}: choose another name")
        if len(name.encode()) > 255:
            raise ValueError(f"the name of the header {name[:40]!r}... is longer than 255 bytes")
    if len(json.dumps(members, ensure_ascii=False).encode()) > _MOST_HEADER_BYTES:
        raise ValueError("the headers are larger than 1 MiB: move the data into the payload")
    if problem := describe_nested(parsed):
        warnings.warn(problem, RuntimeWarning, stacklevel=4)
    return text


def describe_nested(headers: Mapping[str, object]) -> str | None:
    """Describes the first header that the relay accepts only with `message.flat_headers`."""
    for name, value in headers.items():
        if isinstance(value, dict | list) and name not in _RESERVED and not name.startswith("postrider_"):
            return (
                f"the header {name!r} is nested, so the relay quarantines the event unless"
                " message.flat_headers is set: pass a string, a number or a boolean,"
                " or move the value to the payload"
            )
    return None


def _json(value: object) -> str:
    text = json.dumps(value, default=_convert)
    return _MARKED.sub(r"\1", text) if _MARK in text else text


def _convert(value: Any) -> str:
    if isinstance(value, Decimal):
        if not value.is_finite():
            raise ValueError(f"JSON has no number {value}")
        return f"{_MARK}{value}"
    if isinstance(value, UUID):
        return str(value)
    if isinstance(value, date | time):
        return value.isoformat()
    raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")
