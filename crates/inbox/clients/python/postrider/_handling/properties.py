"""The JSON in which a deferred message's properties are stored. All Postrider libraries share the format."""

import calendar
import json
import math
import struct
from base64 import b64decode, b64encode
from collections.abc import Mapping
from datetime import datetime
from decimal import Decimal
from typing import Any

from pika.data import decode_value

from .._model import Message

_TEXTS = ("correlation_id", "reply_to", "content_type", "content_encoding", "expiration", "user_id", "app_id")
_NUMBERS = ("delivery_mode", "priority", "timestamp")

#: The properties that `Message` and pika have in common.
OPTIONAL = _TEXTS + _NUMBERS


def encode(message: Message, original: object = None) -> bytes:
    """`original` has pika's properties, of which `Message` shows some only in part."""
    texts = {
        "exchange": message.exchange,
        "routing_key": message.routing_key,
        "message_id": getattr(original, "message_id", message.id or None),
        "type": getattr(original, "type", message.type or None),
        "cluster_id": getattr(original, "cluster_id", None),
    } | {name: getattr(message, name) for name in _TEXTS}
    stored: dict[str, object] = {name: _write_text(text) for name, text in texts.items() if text is not None}
    for name in _NUMBERS:
        number = getattr(message, name)
        if isinstance(number, int | datetime):
            stored[name] = _seconds(number) if isinstance(number, datetime) else int(number)
    stored |= {"redelivered": bool(message.redelivered), "headers": _write_table(message.headers)}
    return json.dumps(stored, ensure_ascii=False, separators=(",", ":")).encode()


def decode(message_id: str, properties: bytes, body: bytes) -> Message:
    """Raises if the properties are not in the format."""
    stored = json.loads(properties)
    texts = {
        name: _read_text(stored[name]) for name in ("exchange", "routing_key", *_TEXTS) if name in stored
    }
    kind = _read_text(stored.get("type", ""))
    return Message(
        message_id,
        body,
        kind if isinstance(kind, str) else "",
        _read_table(stored.get("headers", [])),
        bool(stored.get("redelivered")),
        **texts,
        **{name: stored.get(name) for name in _NUMBERS},
    )


def _seconds(moment: datetime) -> int:
    return calendar.timegm(moment.utctimetuple())


def _write_text(text: object) -> object:
    raw = text if isinstance(text, bytes) else str(text).encode(errors="surrogatepass")
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return {"base64": b64encode(raw).decode()}


def _read_text(stored: Any) -> Any:
    """Like pika, this returns bytes for a text that is not UTF-8."""
    return stored if isinstance(stored, str) else b64decode(stored["base64"], validate=True)


def _write_table(table: Mapping[Any, Any]) -> list[object]:
    return [[_write_text(name), _write_value(value)] for name, value in table.items()]


def _read_table(stored: Any) -> dict[Any, Any]:
    return {_read_text(name): _read_value(*value) for name, value in stored}


def _write_value(value: object) -> list[object]:
    match value:
        case None:
            return ["null", None]
        case bool():
            return ["bool", value]
        case int() if -(2**63) <= value < 2**63:
            # pika has a subclass of int for 64-bit values.
            return ["int32" if type(value) is int and -(2**31) <= value < 2**31 else "int64", str(int(value))]
        case float():
            return ["float64", repr(float(value)) if math.isfinite(value) else json.dumps(value)]
        case Decimal() if value.is_finite():
            whole, _, fraction = f"{value:f}".partition(".")
            return ["decimal", [len(fraction), str(int(whole + fraction))]]
        case datetime() if _seconds(value) >= 0:
            return ["timestamp", str(_seconds(value))]
        case bytes() | bytearray() | memoryview():
            return ["bytes", b64encode(value).decode()]
        case list():
            return ["array", [_write_value(item) for item in value]]
        case Mapping():
            return ["table", _write_table(value)]
    return ["text", _write_text(value)]


def _read_value(tag: str, stored: Any) -> object:
    match tag:
        case "text":
            return _read_text(stored)
        case "bytes":
            return b64decode(stored, validate=True)
        case "null" | "bool":
            return stored
        case "int8" | "uint8" | "int16" | "uint16" | "int32" | "uint32":
            return int(stored)
        # The types of these two depend on pika's version.
        case "int64":
            return decode_value(struct.pack(">cq", b"L", int(stored)), 0)[0]
        case "timestamp":
            return decode_value(struct.pack(">cQ", b"T", int(stored) % 2**64), 0)[0]
        case "float32":
            return struct.unpack("f", struct.pack("f", float(stored)))[0]
        case "float64":
            return float(stored)
        case "decimal":
            return Decimal(f"{int(stored[1])}E{-int(stored[0])}")
        case "array":
            return [_read_value(*item) for item in stored]
        case "table":
            return _read_table(stored)
    raise ValueError(f"unknown header type {tag!r}")
