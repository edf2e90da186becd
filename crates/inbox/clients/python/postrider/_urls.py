"""Reads the URLs of PostgreSQL and RabbitMQ. No error repeats a part that could be a password."""

import re
from collections.abc import Sequence
from typing import Any
from urllib.parse import urlsplit

import pika
import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from ._retry import log

_ESCAPE = "percent-encode special characters in the user and the password"

#: libpq checks these only when it connects, which a consumer would try for ever.
_CHOICES = {
    "sslmode": ("disable", "allow", "prefer", "require", "verify-ca", "verify-full"),
    "target_session_attrs": ("any", "read-write", "read-only", "primary", "standby", "prefer-standby"),
}


class DatabaseUrlError(psycopg.ProgrammingError, ValueError):
    """psycopg raises `ProgrammingError` for a URL that it cannot read."""


def conninfo(url: str) -> str:
    """Adds timeouts that detect an unreachable server, unless the URL sets them."""
    if re.match(r"[\w+.-]+://", url) and not url.startswith(("postgres://", "postgresql://")):
        raise DatabaseUrlError("database_url must start with postgres:// or postgresql://")
    options = _parse(url)
    if options is None:
        names = re.findall(r"[?&](\w+)=", url.rpartition("@")[2])
        unknown = ", ".join(name for name in names if name != "ssl" and _parse(f"{name}=x") is None)
        problem = f"libpq does not know the parameter {unknown}" if unknown else _ESCAPE
        raise DatabaseUrlError(f"database_url cannot be read: {problem}")
    if not all(map(_is_port, options.get("port", "").split(","))):
        raise DatabaseUrlError(f"the port in database_url must be a number from 1 to 65535; also {_ESCAPE}")
    if any("@" in host[1:] and host[0] != "/" for host in options.get("host", "").split(",")):
        raise DatabaseUrlError(f"the host in database_url contains an @: {_ESCAPE}")
    for name, choices in _CHOICES.items():
        if options.get(name, choices[0]) not in choices:
            raise DatabaseUrlError(f"{name} in database_url must be one of {', '.join(choices)}")
    defaults: dict[str, Any] = {
        "connect_timeout": 10,
        "keepalives_idle": 10,
        "tcp_user_timeout": 30_000,
        "client_encoding": "utf8",
    }
    return make_conninfo(**(defaults | options))


def _parse(url: str) -> dict[str, Any] | None:
    """libpq's own error quotes the URL."""
    try:
        return conninfo_to_dict(url)
    except (psycopg.ProgrammingError, UnicodeError):
        return None


def _is_port(text: str) -> bool:
    return not text or (text.strip().isdecimal() and 1 <= int(text) <= 65535)


def brokers(urls: str | Sequence[str]) -> list[pika.URLParameters]:
    urls = re.split(r",\s*(?=amqps?://)", urls) if isinstance(urls, str) else urls
    if not urls or not all(url.startswith(("amqp://", "amqps://")) for url in urls):
        raise ValueError("amqp_url must start with amqp:// or amqps://")
    return [_broker(url) for url in urls]


def _broker(url: str) -> pika.URLParameters:
    try:
        parts = urlsplit(url)
        has_several_hosts = "," in parts.netloc.rpartition("@")[2]
        _ = has_several_hosts or parts.port
    except ValueError:
        raise ValueError(f"the host or the port in amqp_url is invalid; also {_ESCAPE}") from None
    if has_several_hosts:
        raise ValueError("a URL in amqp_url can have only one host: separate complete URLs with commas")
    if "/" in parts.path[1:].rstrip("/"):
        log.warning("the path of amqp_url is ignored from its second slash: write a slash in a name as %2F")
    return pika.URLParameters(url)
