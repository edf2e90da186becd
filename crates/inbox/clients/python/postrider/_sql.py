"""The statements and checks that the blocking and the asyncio API share."""

import hashlib
import json
import math
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any

from psycopg import AsyncConnection, Connection
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.pq import TransactionStatus

from ._model import EarlyError, Inbox, Limits, Message, MismatchError, PoisonError, describe

Statement = tuple[str, Sequence[object]]

# COMMIT reports no error if the handler swallowed an SQL error or rolled back. SAVEPOINT does.
COMMIT = "savepoint postrider; commit"

COMPLETE = "select postrider.inbox_complete(%s, %s, %s, %s, source => %s)"
FAIL = "select postrider.inbox_fail(%s, %s, %s, %s, source => %s)"
EXTEND = "select postrider.inbox_extend(%s, %s, %s, %s, source => %s)"


def conninfo(url: str) -> str:
    """Adds timeouts that detect an unreachable server, unless the URL sets them."""
    defaults: dict[str, Any] = {
        "connect_timeout": 10,
        "keepalives_idle": 10,
        "tcp_user_timeout": 30_000,
        "client_encoding": "utf8",
    }
    return make_conninfo(**{**defaults, **conninfo_to_dict(url)})


def in_new_transaction(statement: Statement, limits: Limits) -> Statement:
    """Prefixes BEGIN and overrides the role's defaults, with SET LOCAL so that a pooler can be used."""
    query, parameters = statement
    return (
        "begin isolation level read committed read write;"
        f"set local statement_timeout = {math.ceil(limits.statement_timeout * 1000)};"
        f"set local lock_timeout = 0; set local idle_in_transaction_session_timeout = 0; {query}",
        parameters,
    )


def emit(
    aggregate_type: str, aggregate_id: object, event_type: str, payload: object, columns: Mapping[str, object]
) -> Statement:
    named = {name: value for name, value in columns.items() if value is not None}
    if not all(name.isidentifier() for name in named):
        raise ValueError(f"expected names of outbox columns, got {list(named)}")
    if "headers" in named:
        named["headers"] = json.dumps(named["headers"])
    arguments = "".join(f", {name} => %s" for name in named)
    key = None if aggregate_id is None else str(aggregate_id)
    body = None if payload is None else json.dumps(payload)
    return (
        f"select postrider.emit(%s, %s, %s, %s{arguments})",
        [aggregate_type, key, event_type, body, *named.values()],
    )


def claim(inbox: Inbox, message: Message) -> Statement:
    aggregate, seq = _sequence(message) if inbox.check_sequence else (None, None)
    return (
        "select postrider.inbox_claim(%s, %s, source => %s, content_sha256 => %s,"
        " aggregate => %s, seq => %s, start_at_one => %s)",
        [*_identity(inbox, message), aggregate, seq, inbox.start_at_one],
    )


def begin(inbox: Inbox, message: Message, lease: timedelta) -> Statement:
    return (
        "select verdict, fence from postrider.inbox_begin(%s, %s, source => %s, content_sha256 => %s,"
        " lease => %s)",
        [*_identity(inbox, message), lease],
    )


def record_failure(inbox: Inbox, message: Message, error: Exception) -> Statement:
    return (
        "select attempts, first_failed_at from postrider.inbox_record_failure(%s, %s, %s, source => %s)",
        [inbox.consumer, message.id, describe(error), inbox.source],
    )


def should_process(verdict: str) -> bool:
    """Raises for the verdicts after which a message must not be acknowledged."""
    if verdict == "mismatch":
        raise MismatchError("a message with this id and a different body was already handled")
    if verdict == "early":
        raise EarlyError("earlier messages of this aggregate are missing")
    return verdict == "process"


def require_transaction(connection: Connection[Any] | AsyncConnection[Any]) -> None:
    if connection.autocommit and connection.info.transaction_status == TransactionStatus.IDLE:
        raise RuntimeError("a claim must commit with the handler's work: call it in connection.transaction()")


def require_no_transaction(connection: Connection[Any] | AsyncConnection[Any]) -> None:
    if connection.info.transaction_status in (TransactionStatus.INTRANS, TransactionStatus.INERROR):
        raise RuntimeError("a lease must be committed before the side effect: end the open transaction first")


def _identity(inbox: Inbox, message: Message) -> list[object]:
    if not message.id or "\0" in message.id:
        raise PoisonError("the message id is missing or is not valid text")
    return [inbox.consumer, message.id, inbox.source, hashlib.sha256(message.body).digest()]


def _sequence(message: Message) -> tuple[str | None, int | None]:
    kind, key, seq = (message.headers.get(f"aggregate_{name}") for name in ("type", "id", "seq"))
    if kind is None or key is None or seq is None:
        return None, None
    if not isinstance(seq, int) or isinstance(seq, bool) or abs(seq) >= 2**63:
        raise PoisonError("the aggregate_seq header is not a 64-bit integer")
    # Escaping keeps ("a/b", "c") apart from ("a", "b/c"). All Postrider libraries build the same name.
    escaped = str(kind).replace("\\", "\\\\").replace("/", "\\/")
    return f"{escaped}/{int(key) if isinstance(key, int) else key}", int(seq)
