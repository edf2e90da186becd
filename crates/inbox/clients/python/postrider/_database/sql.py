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


# A commit runs the query of a held cursor, and this one fails. The cursor and the savepoint exist only in the
# library's transaction, so they also reveal that a handler has replaced it.
GUARD = [
    "declare postrider_guard cursor with hold"
    " for select current_setting('postrider: a handler must not commit')",
    "savepoint postrider_guard",
]
CHECK_GUARD = "move 0 in postrider_guard"
RELEASE_GUARD = "close postrider_guard"
EXAMINE = "rollback to savepoint postrider_guard"

#: A claim that selects from this is allowed at every isolation level.
ANY_ISOLATION = "set_config('postrider.any_isolation', 'on', true)"

#: Refuses an inbox before version 12, which added this function. The server resolves the name when it parses
#: a statement, so nothing runs on such an inbox.
SUPPORTED_INBOX = "where 'postrider.inbox_rename_queue'::regproc is not null"

#: Like the guard, the cursor exists only in the library's transaction, so this claim cannot commit by itself.
CLAIM_NEXT = "fetch postrider_claims"

#: Adds one character to a setting for each claim. A rollback to a savepoint undoes both.
_COUNT_CLAIM = (
    "set_config('postrider.claims', concat(current_setting('postrider.claims', true), '.'), true) <> ''"
)

#: The server ends a session this long after the handler's time limit, so that a live client is first.
_SERVER_DELAY_MS = 2000

COMPLETE = "select postrider.inbox_complete(%s, %s, %s, %s, source => %s)"
FAIL = "select postrider.inbox_fail(%s, %s, %s, %s, source => %s)"
EXTEND = "select postrider.inbox_extend(%s, %s, %s, %s, source => %s)"


def handler_setup(limits: Limits) -> list[str]:
    """Overrides the role's defaults, locally so that a pooler can be used."""
    return [
        "set transaction read write",
        f"select set_config('statement_timeout', '{_timeout(limits)}', true),"
        f" set_config('lock_timeout', '0', true), {_handler_limits(limits)}",
    ]


def guard_call(limits: Limits) -> str:
    """A source for `claim` that stands in for `handler_setup` and `GUARD`, except for the savepoint."""
    return f"(select {_handler_limits(limits)} from postrider.inbox_guard(null, {_timeout(limits)})) as guard"


def _handler_limits(limits: Limits) -> str:
    """Makes the server end the session of a client that has frozen, vanished or closed its connection.

    None of these settings ends a wait for a standby. Other systems than Linux refuse or log the last two.
    """
    idle = math.ceil(limits.handler_timeout * 1000) + _SERVER_DELAY_MS
    return (
        f"set_config('idle_in_transaction_session_timeout', '{idle}', true),"
        f" case when version() ~ 'linux' then concat(set_config('tcp_user_timeout', '{idle}', true),"
        " set_config('client_connection_check_interval', '1000', true)) end"
    )


def call_setup(limits: Limits, idle_timeout: int, lock_timeout: int, needs_proof: bool) -> list[str]:
    """Prepares a short transaction of the library. It waits for standbys only if it needs proof."""
    return [
        "set transaction isolation level read committed read write",
        f"select set_config('statement_timeout', '{_timeout(limits)}', true),"
        f" set_config('lock_timeout', '{lock_timeout * 1000}', true),"
        f" set_config('idle_in_transaction_session_timeout', '{idle_timeout * 1000}', true)"
        + ("" if needs_proof else ", set_config('synchronous_commit', 'local', true)"),
    ]


def take_turn(inbox: Inbox) -> str:
    """Waits for the other batches of this consumer that have taken this lock, in any process."""
    return f"select pg_advisory_xact_lock(1886352245, hashtext('{inbox.consumer.encode().hex()}'))::text"


class Origin(NamedTuple):
    """The first two parameters of `inbox_claim_from`."""

    queue: str
    is_serial: bool


class Claim(NamedTuple):
    """The first seven fields are the parameters of `inbox_claim`."""

    consumer: str
    message_id: str
    source: str
    aggregate: str | None
    seq: int | None
    start_at_one: bool
    digest: str
    #: None for the application's own claim, which does not wait behind deferred messages.
    origin: Origin | None
    #: The number of the deferred message that is being retried.
    taken: int | None = None


def claim_arguments(inbox: Inbox, message: Message, origin: Origin | None = None) -> Claim:
    """Raises `PoisonError` if the message cannot be claimed."""
    aggregate, seq = sequence(inbox, message)
    if origin and seq is None:
        aggregate = aggregate_text(message)
    digest = hashlib.sha256(message.body).hexdigest()
    message_id = _valid_id(message)
    return Claim(inbox.consumer, message_id, inbox.source, aggregate, seq, inbox.start_at_one, digest, origin)


def claim(arguments: Claim, source: str = ANY_ISOLATION) -> Statement:
    """Claims a message and returns the verdict. `source` prepares the transaction for that."""
    taken = [] if arguments.taken is None else [arguments.taken]
    placeholders = "%s, %s, %s, null, %s, %s, %s, decode(%s, 'hex')" + ", %s" * len(taken)
    query = f"select {_start_of_call(arguments)}{placeholders}) from {source}"
    return Inline(query), [*(arguments.origin or ()), *arguments[:7], *taken]


def declare_claims(inbox: Inbox, claims: Sequence[Claim]) -> Statement:
    """Prepares claims. Each is made only when `CLAIM_NEXT` fetches it."""
    origin = claims[0].origin or ()
    rows = [
        {"id": it.message_id, "aggregate": it.aggregate, "seq": it.seq, "hash": it.digest} for it in claims
    ]
    return (
        "declare postrider_claims no scroll cursor for"
        f" select {_start_of_call(claims[0])}%s, id, %s, null, aggregate, seq, %s, decode(hash, 'hex'))"
        " from json_to_recordset(%s::text::json) as message (id text, aggregate text, seq bigint, hash text)"
        f" where {_COUNT_CLAIM}",
        [*origin, inbox.consumer, inbox.source, inbox.start_at_one, json.dumps(rows, ensure_ascii=False)],
    )


def check_claims(fetched: int) -> str:
    """Fails if a handler has undone a claim, by rolling back to a savepoint of an earlier handler.

    The check passes if a handler has ended the whole transaction, because the guard reports that.
    """
    return (
        "select count(current_setting('postrider: a handler has rolled back the claim of a message'))::text"
        " from pg_cursors where name = 'postrider_claims'"
        f" and length(current_setting('postrider.claims', true)) <> {fetched}"
    )


def _start_of_call(arguments: Claim) -> str:
    return "postrider.inbox_claim_from(%s, %s, " if arguments.origin else "postrider.inbox_claim("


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
    return connection.autocommit and connection.info.transaction_status == TransactionStatus.IDLE


def require_transaction(autocommits: bool, function: str) -> None:
    if autocommits:
        raise RuntimeError(f"{function} must commit with your other writes: call it in a transaction")


def require_no_transaction(connection: Connection[Any] | AsyncConnection[Any]) -> None:
    if connection.info.transaction_status in (TransactionStatus.INTRANS, TransactionStatus.INERROR):
        raise RuntimeError("a lease must be committed before the side effect: end the open transaction first")


def _timeout(limits: Limits) -> int:
    return math.ceil((limits.statement_timeout or limits.handler_timeout) * 1000)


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
