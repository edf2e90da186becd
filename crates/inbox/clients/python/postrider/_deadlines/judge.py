"""Decides what happens to a late transaction, and to a loop without its database. It performs no I/O.

The libraries of all languages are tested against the same cases, in crates/inbox/tests/deadlines.json.
"""

from typing import Literal, NamedTuple

Phase = Literal[
    "starting",  # The library waits for a connection, or for the first answer on it.
    "library",  # It waits for a later statement, or for a rollback.
    "handler",
    "commit",  # A commit may have been sent.
    "hooks",  # The application's code is running after the commit.
    "aborted",  # The connection has been closed, but the driver has not returned.
]

#: "abort" also makes the loop unready, while "discard" only ends the wait.
#: "disconnect" only closes the socket, so the handler's time limit still applies.
Verdict = Literal["wait", "time_out", "stuck", "unready", "abort", "discard", "disconnect"]

#: The seconds by which a loop with messages stays longer than one without. They cover the time that an idle
#: loop needs to notice an outage and to ask for the other consumers.
_HEAD_START = 10


def judge(phase: Phase, late: bool, answered: bool, ended: bool, stopping: bool) -> Verdict:
    """`late` refers to the handler's time limit for the application's code, and otherwise to the deadline.

    `answered` is whether the database has recently answered other transactions of the loop. `ended` is
    whether the server has said that this transaction is no longer in progress. For a handler, only a restart
    or a failover counts, because its own error or rollback also ends the transaction.
    """
    match phase:
        case "handler" if ended and not late:
            return "disconnect"
        case _ if not late:
            return "wait"
        case "handler":
            return "time_out"
        case "hooks":
            return "stuck"
        case "commit" if not (ended or stopping):
            # If it is waiting for a standby, the server would keep its session beside the next attempt's.
            return "unready"
        case "starting" if answered:
            return "discard"
    return "abort"


class Peers(NamedTuple):
    """What a loop knows about the other consumers of its queue. Times are in seconds."""

    #: The time since a consumer last subscribed, or since this loop last gave up its subscription.
    joined_ago: float
    #: The time since the loop received a redelivered message.
    redelivered_ago: float
    #: Whether the queue has partitions, which have no delivery limit.
    partitions: bool
    #: The queue is known to have no other consumer. It may be deleted when this one leaves.
    alone: bool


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
    return is_overdue(min(unable, peers.joined_ago), deadline, holds) and not (must_stay or peers.alone)


def may_return(partitions: bool) -> bool:
    """Whether a loop that has left, and still cannot work, returns to a queue that has no consumer.

    It would then keep its messages, and so block a standby that recovers first. Only partitions move on.
    """
    return partitions
