"""Decides what happens to a message after each result. It performs no I/O and reads no clock.

The libraries of all languages are tested against the same cases, in crates/inbox/tests/decisions.json.
"""

from dataclasses import dataclass
from typing import Literal, NamedTuple

from .result import Result

#: After this many conflicts a message runs alone, so that it cannot keep losing to the other workers.
_CONFLICTS_BEFORE_ALONE = 5
#: Further conflicts count as failures, so that a handler that always causes one is given up in the end.
_FREE_CONFLICTS = 50
#: An outage excuses this many lost connections of a message. Beyond that, its handler may be the cause.
_FREE_LOSSES = 2

Problem = Literal["database", "full"]


class Step(NamedTuple):
    """What the runner does next with a message. "wait" is followed by an attempt."""

    action: Literal["acknowledge", "wait", "store"]
    #: The result that has led to storing. The default means that nothing has failed.
    cause: Result = Result("process")
    #: The reason that is stored with the message.
    reason: str | None = None
    #: The seconds before the action, without jitter.
    pause: float = 0
    #: Why the loop is not ready meanwhile.
    problem: Problem | None = None
    #: What the application is told now.
    outcome: str | None = None

    def repeat(self, pause: float, problem: Problem | None = None) -> Step:
        return Step(self.action, self.cause, self.reason, pause, problem)


@dataclass
class History:
    """What the policy remembers about a message. A deferred one has its failures counted in the database."""

    #: The message comes from the deferred messages, and not from the broker.
    is_retry: bool = False
    has_aggregate: bool = True
    #: No other handler may run beside it.
    alone: bool = False
    #: How many outages the loop had seen when an attempt last lost its connection.
    lost_after: int | None = None
    #: The attempts that have lost their connection. A retry starts with its own number, because the reasons
    #: of the earlier failures are unknown.
    losses: int = 0
    conflicts: int = 0
    outages: int = 0
    holds: int = 0
    failures: int = 0


class Policy:
    """The messages of a loop share one policy. inbox_deferred.sql decides about those that are stored."""

    def __init__(self, attempts: int) -> None:
        self._attempts = attempts
        #: Whether there is only one worker.
        self.is_serial = True
        #: The number of results `outage` of all messages.
        self._outages = 0

    def next(self, last: Step, history: History, result: Result) -> Step:
        """Returns the step that follows the result of `last`, and updates the history."""
        if result.kind in ("early", "conflict", "full", "hold"):
            history.outages = 0  # The database works, so the next outage starts with a short pause.
        match result.kind:
            case "process" | "duplicate" | "stale":
                # The end of every retry is stored, because it would otherwise count as a crash.
                return Step("store" if history.is_retry else "acknowledge", outcome=result.kind)
            case "suspect":
                history.alone = True
                return Step("wait")
            case "conflict" if history.conflicts < _FREE_CONFLICTS:
                history.conflicts += 1
                history.alone |= history.conflicts >= _CONFLICTS_BEFORE_ALONE
                return Step("wait", pause=doubling(history.conflicts, 5) / 10)
            case "lost":
                history.losses += 1
                if history.lost_after == self._outages or history.losses > _FREE_LOSSES:
                    return self._after_failure(history, result)
                # This is probably an outage. The handler is blamed if it recurs while the database works.
                history.lost_after = self._outages
                return Step("wait", pause=0.1)
            case "failed" | "timed_out" | "conflict":
                return self._after_failure(history, result)
            case "poison":
                history.failures += 1
                return Step("store", result, "poison")
            case "locked" | "crowded":
                return last.repeat(1, "full" if last.problem == "full" else None)
            case "outage":
                self._outages += 1
                history.outages += 1
                is_excused = last.cause.kind in ("lost", "timed_out") and history.losses <= _FREE_LOSSES
                return (Step("wait") if is_excused else last).repeat(doubling(history.outages, 5), "database")
        return self._set_aside(last, history, result)

    def _is_retried_in_place(self, history: History) -> bool:
        """Nothing would wait behind such a message once it is stored, but it keeps its order until then."""
        return self.is_serial and not (history.has_aggregate or history.is_retry)

    def _after_failure(self, history: History, result: Result) -> Step:
        history.failures += 1
        if self._is_retried_in_place(history) and history.failures < self._attempts and not result.exit:
            return Step("wait", result, pause=doubling(history.failures, 30), outcome="retry")
        return Step("store", result, "failed")

    def _set_aside(self, last: Step, history: History, result: Result) -> Step:
        """Decides about a message that cannot be handled now."""
        match result.kind:
            case "behind":
                return Step("store")
            case "early" | "mismatch" | "crashed":
                return Step("store", result, result.kind)
            case "worn":
                return Step("store", reason="redelivered")
            case "contended":
                if self._is_retried_in_place(history):
                    # It may be waiting for a slow retry of another message.
                    history.holds += 1
                    if history.holds < self._attempts:
                        return Step("wait")
                # Unlike "failed", this reason needs no lock that the other transaction may have.
                return Step("store", result, "early")
            case "invalid":
                return Step("store", result, "poison")
            case "interrupted":
                return Step("store", last.cause, last.reason)
            case "hold":
                history.holds += 1
                return Step("wait", pause=doubling(history.holds, 1))
            case "full":
                return last.repeat(1, "full")
            case "handled" | "retrying" | "blocked" if history.is_retry and last.reason is None:
                return Step("acknowledge")  # The retry has had its outcome, or was interrupted.
            case "handled":
                return Step("acknowledge", outcome="duplicate")
            case "retrying" if last.reason in ("failed", "early"):
                return Step("acknowledge", last.cause, outcome="retry")
            case "retrying" | "blocked":
                return Step("acknowledge", last.cause, outcome="deferred")
            case "stopped":
                return Step("acknowledge", last.cause, outcome="stopped")
        raise AssertionError(f"unexpected result {result.kind}")


def doubling(failures: int, longest: float) -> float:
    """A pause that is 0.1 seconds after the first failure."""
    return min(longest, 0.1 * 2.0 ** min(failures - 1, 20))
