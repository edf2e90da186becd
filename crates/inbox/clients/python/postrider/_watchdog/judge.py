"""Decides what the watchdog does about a wait for the database. It performs no I/O and reads no clock.

The libraries of all languages are tested against the same cases, in crates/inbox/tests/watchdog.json.
"""

from collections.abc import Sequence
from typing import Literal

Phase = Literal[
    "starting",  # The library waits for a connection, or for the first answer on it.
    "library",  # It waits for a later statement, or for a rollback.
    "commit",  # A commit may have been sent.
    "handler",
    "aborted",  # The watchdog has closed the connection, but the driver has not returned.
    "heartbeat",  # The transaction is the watchdog's own.
]

#: What a heartbeat has seen of a session. "committing" is a wait for a synchronous standby.
Seen = Literal["working", "committing", "idle", "transferring", "gone", "unknown"]

#: Whether a handler is waiting for the database.
Waiting = Literal["yes", "no", "unknown"]

Verdict = Literal["wait", "unready", "abort"]

#: The seconds that a loop with unacknowledged messages gets for trying a new connection.
_LAST_CHANCE = 5


def judge(
    phase: Phase, late: bool, seen: Sequence[Seen], waiting: Waiting, traffic: bool, answered: bool
) -> Verdict:
    """A handler or a commit is aborted only if the server has shown that no answer will come.

    `late` means that the connection has shown no sign of life for the whole deadline, and `seen` has the
    observations since the last sign. `traffic` is whether the driver would show bytes that move during a
    statement. `answered` is whether the database has recently answered other transactions of the loop.
    """
    if not late:
        return "wait"
    if phase in ("heartbeat", "aborted"):
        return "abort" if phase == "heartbeat" else "unready"
    if phase == "handler" and waiting != "yes":
        return "abort" if waiting == "unknown" and _confirms(seen, {"gone"}) else "wait"
    if seen and seen[-1] == "working":
        return "wait"
    if seen and seen[-1] == "committing":
        # The server would keep the session, and the next attempt would open another.
        return "unready"
    if phase in ("starting", "library"):
        return "abort"
    if _confirms(seen, {"idle", "gone", "transferring"} if traffic else {"idle", "gone"}):
        return "abort"
    return "wait" if answered else "unready"


def _confirms(seen: Sequence[Seen], evidence: set[Seen]) -> bool:
    """One heartbeat is not enough, because the answer may have been on its way just then."""
    return len(seen) >= 2 and evidence.issuperset(seen[-2:])


def must_resign(unable: float, deadline: float, holds: bool) -> bool:
    """Whether a loop that has been unable to work for so many seconds gives up its subscription.

    If an outage affects all processes, those that hold no messages leave first. RabbitMQ would otherwise pass
    the messages on to them, which uses up a delivery.
    """
    return unable >= deadline + (_LAST_CHANCE if holds else 0)
