"""Decides what the watchdog does about a wait for the database. It performs no I/O and reads no clock.

The libraries of all languages are tested against the same cases, in crates/inbox/tests/watchdog.json.
"""

from collections.abc import Sequence
from typing import Literal, NamedTuple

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

#: "abort" also makes the loop unready, while "discard" only ends the wait.
Verdict = Literal["wait", "unready", "abort", "discard"]

#: The seconds by which a loop with messages stays longer than one without. They cover the time that an idle
#: loop needs to notice an outage and to ask for the other consumers.
_HEAD_START = 10


def judge(
    phase: Phase,
    late: bool,
    seen: Sequence[Seen],
    waiting: Waiting,
    traffic: bool,
    answered: bool,
    stopping: bool,
) -> Verdict:
    """Until a shutdown, a handler or a commit is aborted only if the server shows that no answer will come.

    `late` means that the connection has shown no sign of life for the whole deadline, and `seen` has the
    observations since the last sign. `traffic` is whether the driver would show bytes that move during a
    statement. `answered` is whether the database has recently answered other transactions of the loop.
    """
    if not late:
        return "wait"
    if phase in ("heartbeat", "aborted"):
        return "discard" if phase == "heartbeat" else "abort"
    if phase == "handler" and waiting != "yes":
        return "abort" if waiting == "unknown" and _confirms(seen, {"gone"}) else "wait"
    if seen and seen[-1] == "working":
        return "wait"
    # A shutdown can leave a session behind, because no other attempt will replace it.
    overdue: Verdict = "abort" if stopping else "unready"
    if seen and seen[-1] == "committing":
        # The server would keep the session, and the next attempt would open another.
        return overdue
    if phase in ("starting", "library"):
        return "discard" if phase == "starting" and answered else "abort"
    if _confirms(seen, {"idle", "gone", "transferring"} if traffic else {"idle", "gone"}):
        return "abort"
    return "wait" if answered else overdue


def _confirms(seen: Sequence[Seen], evidence: set[Seen]) -> bool:
    """One heartbeat is not enough, because the answer may have been on its way just then."""
    return len(seen) >= 2 and evidence.issuperset(seen[-2:])


class Peers(NamedTuple):
    """What a loop knows about the other consumers of its queue. Times are in seconds."""

    #: The time since a consumer last subscribed, or since this loop last gave up its subscription.
    joined_ago: float
    #: The time since the loop received a redelivered message.
    redelivered_ago: float
    #: Whether the queue has partitions, which have no delivery limit.
    partitions: bool


def is_overdue(unable: float, deadline: float, holds: bool) -> bool:
    """Whether a loop has been unable to work for so long that it asks for its `Peers`.

    If an outage affects all processes, those that hold no messages leave first. RabbitMQ would otherwise pass
    the messages on to them, which uses up a delivery.
    """
    return unable >= deadline + (_HEAD_START if holds else 0)


def must_resign(unable: float, deadline: float, holds: bool, peers: Peers) -> bool:
    """Whether a loop that has been unable to work for so many seconds gives up its subscription."""
    # A message that arrives this late was probably given up in the same outage, by this loop or another.
    # That does not apply to a standby that was about to leave.
    late = deadline + _HEAD_START / 2
    was_passed_on = unable - peers.redelivered_ago >= late and peers.redelivered_ago <= peers.joined_ago
    # An idle loop that has subscribed during the outage is there because nobody else was.
    is_last = peers.joined_ago < unable
    must_stay = (was_passed_on and not peers.partitions) if holds else is_last
    return is_overdue(min(unable, peers.joined_ago), deadline, holds) and not must_stay


def may_return(partitions: bool) -> bool:
    """Whether a loop that has left, and still cannot work, returns to a queue that has no consumer.

    It would then keep its messages, and so block a standby that recovers first. Only partitions move on.
    """
    return partitions
