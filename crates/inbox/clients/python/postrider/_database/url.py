"""Reads the URL of PostgreSQL. No error repeats a part that could be a password."""

import re
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from .._model import ESCAPE_HINT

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
        problem = f"libpq does not know the parameter {unknown}" if unknown else ESCAPE_HINT
        raise DatabaseUrlError(f"database_url cannot be read: {problem}")
    if not all(map(_is_port, options.get("port", "").split(","))):
        raise DatabaseUrlError(
            f"the port in database_url must be a number from 1 to 65535; also {ESCAPE_HINT}"
        )
    if any("@" in host[1:] and host[0] != "/" for host in options.get("host", "").split(",")):
        raise DatabaseUrlError(f"the host in database_url contains an @: {ESCAPE_HINT}")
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
    except psycopg.ProgrammingError, UnicodeError:
        return None


def _is_port(text: str) -> bool:
    return not text or (text.strip().isdecimal() and 1 <= int(text) <= 65535)
