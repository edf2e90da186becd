"""The statements and checks that the blocking and the asyncio API share."""

import hashlib
import json
import math
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, NamedTuple

from psycopg import AsyncConnection, Connection
from psycopg.pq import TransactionStatus

from .._model import NOT_TEXT, EarlyError, Inbox, Limits, Message, MismatchError, PoisonError, is_text

Statement = tuple[str, Sequence[object]]


class Inline(str):
    """A query whose parameters may be written into its text, so that it shares a round trip with its setup.

    Logs and traces record the text of statements. The parameters must therefore be names and numbers only,
    and never a body, a header or the text of an error. All other queries have their parameters bound.
    """


def needs_binding(query: str, parameters: Sequence[object]) -> bool:
    return bool(parameters) and not isinstance(query, Inline)


# `inbox_claim_guarded` opens a cursor that makes a commit fail. The cursor and the savepoint exist only in
# the library's transaction, so they also reveal that a handler has replaced it.
CHECK_GUARD = "move 0 in postrider_guard"
RELEASE_GUARD = "close postrider_guard"
EXAMINE = "rollback to savepoint postrider_guard"

#: Follows each handler of a batch. It fails if that handler has ended or aborted the transaction, or has
#: rolled back to a savepoint of an earlier handler. `inbox_claim_batch` opens the cursor.
CHECK_BATCH = "move postrider_batch"

_CLAIM_GUARDED = Inline(f"select postrider.inbox_claim_guarded({', '.join(['%s'] * 14)})")

#: The server ends a session this long after the handler's time limit, so that a live client is first.
_SERVER_DELAY_MS = 2000

COMPLETE = "select postrider.inbox_complete(%s, %s, %s, %s, source => %s)"
FAIL = "select postrider.inbox_fail(%s, %s, %s, %s, source => %s)"
EXTEND = "select postrider.inbox_extend(%s, %s, %s, %s, source => %s)"


def role_overrides(limits: Limits) -> list[str]:
    """Overrides the role's defaults that would apply to the claim itself."""
    return ["set transaction read write", f"set local statement_timeout = {_timeout(limits)}"]


def handler_setup(limits: Limits) -> list[str]:
    """Precedes `claim_guarded`, and overrides the role's defaults locally, so that a pooler can be used.

    An error after the savepoint reverts the settings of the claim, so the idle timeout is also set here.
    """
    return [
        *role_overrides(limits),
        f"set local idle_in_transaction_session_timeout = {_idle_timeout(limits)}",
        "savepoint postrider_guard",
    ]


def call_setup(limits: Limits, idle_timeout: int, lock_timeout: int, needs_proof: bool) -> list[str]:
    """Prepares a short transaction of the library. It waits for standbys only if it needs proof."""
    return [
        "set transaction isolation level read committed read write",
        f"select set_config('statement_timeout', '{_timeout(limits)}', true),"
        f" set_config('lock_timeout', '{lock_timeout * 1000}', true),"
        f" set_config('idle_in_transaction_session_timeout', '{idle_timeout * 1000}', true)"
        + ("" if needs_proof else ", set_config('synchronous_commit', 'local', true)"),
    ]


def with_begin(setup: Sequence[str]) -> Sequence[str]:
    """Makes a setup begin its transaction. BEGIN can set the transaction's modes itself."""
    if setup and setup[0].startswith("set transaction "):
        return [setup[0].replace("set transaction", "begin"), *setup[1:]]
    return setup and ["begin", *setup]


class Origin(NamedTuple):
    """Where a loop or a processor gets its messages, and whether it has a single worker."""

    queue: str
    is_serial: bool


class Claim(NamedTuple):
    """The fields are the parameters of `inbox_claim_guarded` that follow the origin."""

    consumer: str
    source: str
    start_at_one: bool
    message_id: str
    digest: str
    aggregate: str | None
    seq: int | None
    #: The number of the deferred message that is being retried.
    taken: int | None = None


def claim_arguments(inbox: Inbox, message: Message) -> Claim:
    """Raises `PoisonError` if the message cannot be claimed."""
    aggregate, seq = sequence(inbox, message)
    if seq is None:
        aggregate = aggregate_text(message)
    digest = hashlib.sha256(message.body).hexdigest()
    return Claim(inbox.consumer, inbox.source, inbox.start_at_one, _valid_id(message), digest, aggregate, seq)


def claim(inbox: Inbox, message: Message) -> Statement:
    """The application's own claim. It works at every isolation level, and ignores deferred messages."""
    aggregate, seq = sequence(inbox, message)
    digest = hashlib.sha256(message.body).hexdigest()
    return (
        Inline(
            "select postrider.inbox_claim(%s, %s, %s, null, %s, %s, %s, decode(%s, 'hex'))"
            " from set_config('postrider.any_isolation', 'on', true)"
        ),
        [inbox.consumer, _valid_id(message), inbox.source, aggregate, seq, inbox.start_at_one, digest],
    )


def claim_guarded(origin: Origin, arguments: Claim, take_turn: bool, limits: Limits) -> Statement:
    """Prepares a handler's transaction and claims a message. Returns the verdict with a ticket."""
    timeout = _timeout(limits)
    return _CLAIM_GUARDED, [*origin, *arguments, take_turn, timeout, timeout, _idle_timeout(limits)]


def claim_batch(origin: Origin, inbox: Inbox, claims: Sequence[Claim]) -> Statement:
    """Claims messages up to the first that cannot be handled now. Returns verdicts, separated by spaces."""
    rows = [
        {"id": it.message_id, "hash": it.digest, "aggregate": it.aggregate, "seq": it.seq} for it in claims
    ]
    return (
        "select postrider.inbox_claim_batch(%s, %s, %s, %s, %s, %s)",
        [*origin, inbox.consumer, inbox.source, inbox.start_at_one, json.dumps(rows, ensure_ascii=False)],
    )


def begin(inbox: Inbox, message: Message, lease: timedelta) -> Statement:
    return (
        "select verdict, fence from postrider.inbox_begin(%s, %s, source => %s, content_sha256 => %s,"
        " lease => %s)",
        [inbox.consumer, _valid_id(message), inbox.source, hashlib.sha256(message.body).digest(), lease],
    )


def start_in_order(arguments: Claim, alone: bool) -> Statement:
    return (
        Inline(
            "select concat_ws(' ', verdict, last_error)"
            " from postrider.inbox_start_in_order(%s, %s, %s, %s, %s)"
        ),
        [arguments.consumer, arguments.message_id, arguments.aggregate, alone, arguments.source],
    )


def set_baseline(inbox: Inbox, message_id: str | None, aggregate: str | None, seq: int) -> Statement:
    parameters = [inbox.consumer, message_id, aggregate, seq, inbox.source]
    return "select postrider.inbox_set_baseline(%s, %s, %s, %s, %s)::text", parameters


def cancel_attempt(inbox: Inbox, message: Message) -> Statement:
    return "select postrider.inbox_cancel_attempt(%s, %s, %s)::text", [
        inbox.consumer,
        message.id,
        inbox.source,
    ]


def should_process(verdict: str) -> bool:
    """Raises for the verdicts after which a message must not be acknowledged."""
    if verdict == "mismatch":
        raise MismatchError("a message with this id and a different body was already handled")
    if verdict == "early":
        raise EarlyError("earlier messages of this aggregate are missing")
    return verdict == "process"


def autocommits(connection: Connection[Any] | AsyncConnection[Any]) -> bool:
    return connection.autocommit and connection.pgconn.transaction_status == TransactionStatus.IDLE


def require_transaction(autocommits: bool, function: str) -> None:
    if autocommits:
        raise RuntimeError(f"{function} must commit with your other writes: call it in a transaction")


def require_no_transaction(connection: Connection[Any] | AsyncConnection[Any]) -> None:
    if connection.info.transaction_status in (TransactionStatus.INTRANS, TransactionStatus.INERROR):
        raise RuntimeError("a lease must be committed before the side effect: end the open transaction first")


def _timeout(limits: Limits) -> int:
    return math.ceil((limits.statement_timeout or limits.handler_timeout) * 1000)


def _idle_timeout(limits: Limits) -> int:
    return math.ceil(limits.handler_timeout * 1000) + _SERVER_DELAY_MS


def _valid_id(message: Message) -> str:
    if not message.id or not is_text(message.id):
        raise PoisonError("the message id is missing or is not valid text")
    return message.id


def sequence(inbox: Inbox, message: Message) -> tuple[str | None, int | None]:
    """The aggregate and the number, if the inbox checks them. Raises `PoisonError` if they are unusable."""
    seq = message.headers.get("aggregate_seq") if inbox.check_sequence else None
    if seq is None or (aggregate := _aggregate(message)) is None:
        return None, None
    if not isinstance(seq, int) or isinstance(seq, bool) or abs(seq) >= 2**63:
        raise PoisonError("the aggregate_seq header is not a 64-bit integer")
    if not is_text(aggregate):
        raise PoisonError("the aggregate is not valid text")
    return aggregate, int(seq)


def aggregate_text(message: Message) -> str | None:
    """The aggregate's name, with U+FFFD in place of characters that cannot be stored."""
    aggregate = _aggregate(message)
    return aggregate and NOT_TEXT.sub("\ufffd", aggregate)


def _aggregate(message: Message) -> str | None:
    kind, key = message.headers.get("aggregate_type"), message.headers.get("aggregate_id")
    if kind is None or key is None:
        return None
    # Escaping keeps ("a/b", "c") apart from ("a", "b/c"). All Postrider libraries build the same name.
    escaped = str(kind).replace("\\", "\\\\").replace("/", "\\/")
    return f"{escaped}/{int(key) if isinstance(key, int) else key}"
