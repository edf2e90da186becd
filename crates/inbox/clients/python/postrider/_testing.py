"""The statements and types that `postrider.testing` and `postrider.aio.testing` share."""

import json
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any
from uuid import UUID

from ._database import errors
from ._database.routing import on_primary
from ._handling.job import Job
from ._handling.result import Result
from ._model import (
    LONGEST_TIMEOUT,
    EarlyError,
    Limits,
    Message,
    MismatchError,
    Outcome,
    PoisonError,
    RejectedError,
)
from ._outbox import events
from ._route import with_original_route

#: A debugger may stop the handler, and the server's timeouts last until the test's own transaction ends.
LIMITS = Limits(handler_timeout=LONGEST_TIMEOUT)

_REJECTIONS = {"early": EarlyError, "mismatch": MismatchError, "invalid": PoisonError, "poison": PoisonError}

RESET = """do $$ begin
    if to_regclass('postrider.outbox') is not null then
        delete from postrider.outbox; delete from postrider.timer; delete from postrider.cancellation;
    end if;
    if to_regclass('postrider.inbox') is not null then
        delete from postrider.inbox; delete from postrider.inbox_sequence;
    end if;
    if to_regclass('postrider.inbox_deferred') is not null then
        delete from postrider.inbox_deferred; delete from postrider.inbox_discarded_seq;
        delete from postrider.inbox_usage; delete from postrider.inbox_turn;
    end if;
end $$"""

EMITTED = on_primary("select coalesce(json_agg(e order by e.number), '[]')::text from postrider.emitted() e")


@dataclass(frozen=True)
class Event:
    """An event in the outbox."""

    id: UUID
    aggregate_type: str
    aggregate_id: str
    event_type: str
    #: The decoded JSON.
    payload: Any
    due_at: datetime | None
    #: Whether it was cancelled, or replaced by another event of its timer, before it was due.
    cancelled: bool
    #: The message that a relay with the default configuration publishes for it.
    message: Message


def install_statement() -> str:
    """One statement that runs the SQL files. They are encoded, so that no driver finds placeholders."""
    files = [
        Path(__file__).with_name("sql") / name for name in ("schema.sql", "inbox.sql", "inbox_deferred.sql")
    ]
    script = b"\n".join(file.read_bytes() for file in files).hex()
    return f"do $$ begin execute convert_from(decode('{script}', 'hex'), 'utf8'); end $$"


def read_events(text: str) -> list[Event]:
    return [_publishable(_event(row)) for row in json.loads(text)]


def _publishable(event: Event) -> Event:
    if problem := events.describe_nested(event.message.headers):
        raise ValueError(f"event {event.id} ({event.event_type}): {problem}")
    return event


def _event(row: dict[str, Any]) -> Event:
    body, due = row["body"], row["due_us"]
    message = Message(
        row["id"],
        (body or "").encode(),
        row["event_type"],
        row["headers"],
        exchange=row["exchange"],
        routing_key=row["routing_key"],
        correlation_id=row["correlation_id"],
        content_type=row["content_type"],
        delivery_mode=2,
        timestamp=_timestamp(row["headers"].get("occurred_at", "")),
        app_id="postrider",
    )
    epoch = datetime.fromtimestamp(0, UTC)
    return Event(
        UUID(row["id"]),
        row["aggregate_type"],
        row["aggregate_id"],
        row["event_type"],
        None if body is None else json.loads(body),
        None if due is None else epoch + timedelta(microseconds=due),
        row["cancelled"],
        message,
    )


def _timestamp(occurred_at: str) -> int | None:
    """Whole seconds, which the relay omits before 1970 and for an infinite time."""
    try:
        seconds = datetime.strptime(occurred_at, "%Y-%m-%dT%H:%M:%S.%f%z").timestamp()
    except ValueError:
        return None
    return int(seconds) if seconds >= 0 else None


def sessions_like(session: Any) -> Any:
    """Returns a factory for sessions that have the same class, listeners and settings as `session`."""
    if hasattr(session, "session_factory"):  # A scoped session.
        return session
    settings = {"info": session.info, "autoflush": session.autoflush}
    if hasattr(session, "sync_session"):
        settings["sync_session_class"] = type(session.sync_session)
    settings["expire_on_commit"] = getattr(session, "sync_session", session).expire_on_commit
    kind: Any = type(session)
    factory = partial(kind, **settings)
    try:
        factory()
    except TypeError:  # The class needs arguments that only its own factory knows.
        return None
    return factory


def new_job(event: Event | Message) -> Job:
    if not isinstance(event, Event | Message):
        raise TypeError(f"expected an Event from emitted() or a Message, got {type(event).__qualname__}")
    return Job(_publishable(event).message if isinstance(event, Event) else with_original_route(event))


def outcome(result: Result, raised: list[BaseException]) -> Outcome:
    """The outcome of a single attempt. `raised` has the handler's own error, if there was one."""
    if raised:
        raise raised[0]
    match result.kind:
        case "process" | "duplicate" | "stale" as handled:
            return handled
        case "outage" if errors.sqlstate(result.error) in ("3F000", "42883"):
            raise RuntimeError("this database has no inbox: call install() first") from result.error
        case "behind":
            raise RejectedError("a deferred message is in its way, see `postrider inbox list`")
    if rejection := _REJECTIONS.get(result.kind):
        raise rejection(result.text) from result.error
    raise result.error or RejectedError(result.text)
