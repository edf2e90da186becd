"""Decides what happens to a message after each result. It performs no I/O and reads no clock.

The libraries of all languages are tested against the same cases, in crates/inbox/tests/decisions.json.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Literal, NamedTuple

from .._model import Limits
from .result import Result

#: After this many conflicts a message runs alone, so that it cannot keep losing to the other workers.
_CONFLICTS_BEFORE_ALONE = 5
#: Further conflicts count as failures, so that a handler that always causes one is given up in the end.
_FREE_CONFLICTS = 50
#: An outage excuses this many lost connections of a message. Beyond that, its handler may be the cause.
_FREE_LOSSES = 2

Problem = Literal["database", "parking", "full"]


class Step(NamedTuple):
    """What the runner does next with a message. "wait" is followed by an attempt."""

    action: Literal["acknowledge", "wait", "store", "park"]
    #: The result that has led to storing or parking. The default means that nothing has failed.
    cause: Result = Result("process")
    #: The reason that is stored or parked with the message.
    reason: str | None = None
    #: The seconds before the action, without jitter.
    pause: float = 0
    #: Why the loop is not ready meanwhile.
    problem: Problem | None = None
    #: What the application is told now.
    outcome: str | None = None

    def repeat(self, pause: float, problem: Problem | None = None) -> "Step":
        return Step(self.action, self.cause, self.reason, pause, problem)


@dataclass
class History:
    """What the policy remembers about a message. Failures are counted in the database instead."""

    #: The message comes from the deferred messages, and not from the broker.
    is_retry: bool = False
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
    early_since: float | None = None


class Policy(ABC):
    """The rules that apply with and without `retry_for`. The messages of a loop share one policy."""

    def __init__(self) -> None:
        #: The number of results `outage` of all messages.
        self._outages = 0

    def next(self, last: Step, history: History, result: Result, now: float) -> Step:
        """Returns the step that follows the result of `last`, and updates the history."""
        if result.kind in ("counted", "early", "conflict", "full", "hold"):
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
                    return Step("store", result, "failed")
                # This is probably an outage. The handler is blamed if it recurs while the database works.
                history.lost_after = self._outages
                return Step("wait", pause=0.1)
            case "failed" | "conflict":
                return Step("store", result, "failed")
            case "poison":
                return Step("store", result, "poison")
            case "locked" | "crowded":
                return last.repeat(1, "full" if last.problem == "full" else None)
            case "outage":
                self._outages += 1
                history.outages += 1
                may_be_cause = last.cause.kind == "lost" and history.losses > _FREE_LOSSES
                step = Step("wait") if self._outage_excuses(last) and not may_be_cause else last
                return step.repeat(doubling(history.outages, 5), "database")
        return self._set_aside(last, history, result, now)

    @abstractmethod
    def _outage_excuses(self, step: Step) -> bool:
        """Whether the failure is forgotten if an outage keeps this step from storing it."""

    @abstractmethod
    def _set_aside(self, last: Step, history: History, result: Result, now: float) -> Step:
        """Decides about a message that cannot be handled now."""


class Parking(Policy):
    """Without `retry_for`, a message is retried in memory, and then moved to the parking queue."""

    def __init__(self, limits: Limits) -> None:
        super().__init__()
        self._limits = limits

    def _outage_excuses(self, step: Step) -> bool:
        return step.reason == "failed"

    def _set_aside(self, last: Step, history: History, result: Result, now: float) -> Step:
        match result.kind:
            case "counted" | "handled":
                cause = last.cause._replace(attempts=result.attempts, first_failed_at=result.first_failed_at)
                if last.reason == "poison":
                    return Step("park", cause, "poison")
                if result.kind == "handled":
                    return Step("acknowledge", outcome="duplicate")
                if result.attempts >= self._limits.attempts:
                    return Step("park", cause, "exhausted")
                return Step("wait", cause, pause=doubling(result.attempts, 30), outcome="retry")
            case "early":
                if history.early_since is None:
                    history.early_since = now
                if now - history.early_since < self._limits.early_wait:
                    return Step("wait", pause=0.1)
                return Step("park", result, "early")
            case "contended":
                return Step("wait", pause=5)
            case "mismatch":
                return Step("park", result, "mismatch")
            case "invalid":
                return Step("park", result, "poison")
            case "crashed":
                return Step("park", result, "exhausted")
            case "unparkable":
                history.outages += 1
                return last.repeat(doubling(history.outages, 5), "parking")
            case "parked" | "rejected":
                return Step("acknowledge", last.cause, outcome=last.reason)
        raise AssertionError(f"the result {result.kind} needs retry_for")


class Deferring(Policy):
    """With `retry_for`, a message is stored, and inbox_deferred.sql decides when it is retried or stops."""

    def _outage_excuses(self, step: Step) -> bool:
        return step.cause.kind == "lost"

    def _set_aside(self, last: Step, history: History, result: Result, now: float) -> Step:
        match result.kind:
            case "behind":
                return Step("store")
            case "early" | "mismatch" | "crashed":
                return Step("store", result, result.kind)
            case "contended":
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
        raise AssertionError(f"the result {result.kind} cannot occur with retry_for")


def doubling(failures: int, longest: float) -> float:
    """A pause that is 0.1 seconds after the first failure."""
    return min(longest, 0.1 * 2.0 ** min(failures - 1, 20))
