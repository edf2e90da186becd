//! Decides what happens to a message after each result. It performs no I/O and reads no clock.
//!
//! The libraries of all languages are tested against the same cases, in `tests/decisions.json`.

use std::time::Duration;

use super::backoff::{Pause, Retry};
use super::result::StepResult;
use super::step::{Action, Cause, Step};
use crate::consumer::Settings;
use crate::consumer::outcome::Outcome;
use crate::consumer::telemetry::status::{NotReady, Problem};

/// After this many conflicts a message runs alone, so that it cannot keep losing to the other workers.
const CONFLICTS_BEFORE_ALONE: u32 = 5;

/// Further conflicts count as failures, so that a handler that always causes one is given up in the end.
const FREE_CONFLICTS: u32 = 50;

/// An outage excuses this many lost connections of a message. Beyond that, its handler may be the cause.
const FREE_LOSSES: i64 = 2;

const AFTER_CONFLICT: Retry =
    Retry { first: Duration::from_millis(10), max: Duration::from_millis(500), jitter: 0.2 };

/// The pauses within a retry stay below the ten seconds after which `inbox_take` offers its message again.
const WITHIN_RETRY: Retry =
    Retry { first: Duration::from_millis(100), max: Duration::from_secs(5), jitter: 0.2 };

/// The pauses of a delivery whose aggregate is catching up. The database limits how long it is held.
const WHILE_HELD: Retry =
    Retry { first: Duration::from_millis(100), max: Duration::from_secs(1), jitter: 0.2 };

const ONE_SECOND: Pause = Pause::exactly(Duration::from_secs(1));

pub(crate) const CONTENDED: &str = "another transaction holds this message or its aggregate";
const EARLY: &str = "earlier messages of its aggregate are missing";
pub(crate) const WORN: &str = "it was delivered so often that the broker could soon drop it";
const MISMATCH: &str = "its id was completed with other content";
pub(crate) const FULL: &str = "Consuming is paused, because the deferred messages have reached their limit. Find the \
    cause with `postrider inbox list`, or raise the limit in postrider.inbox_limit.";

/// What the policy remembers about a message.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    /// The message comes from the deferred messages, and not from the broker.
    pub(crate) is_retry: bool,
    /// It is a delivery without an aggregate, and there is one worker. Storing it would let the next one overtake it, so
    /// its first attempts are made from memory.
    pub(crate) in_place: bool,
    /// No other handler may run beside it.
    pub(crate) alone: bool,
    /// The number of the loop's outages when an attempt lost its connection. A further one would explain the loss.
    pub(crate) lost_at: Option<u64>,
    /// The attempts that have lost their connection. A retry starts with its own number, because the reasons of the
    /// earlier failures are unknown.
    pub(crate) losses: i64,
    /// The failures in this process. The database counts those of a stored message.
    pub(crate) failures: u32,
    pub(crate) conflicts: u32,
    pub(crate) holds: u32,
    pub(crate) outages: u32,
}

/// Returns the step that follows the result of the last one, and updates the history. `outages` counts those of
/// all messages.
pub(crate) fn next_step(
    settings: &Settings,
    last_step: &Step,
    history: &mut History,
    result: &StepResult,
    outages: u64,
) -> Step {
    if matches!(
        result,
        StepResult::Failed { .. }
            | StepResult::Early
            | StepResult::Conflict(_)
            | StepResult::Full
            | StepResult::Hold
    ) {
        // The database works, so the next outage starts with a short pause.
        history.outages = 0;
    }
    if let StepResult::Lost(_) = result {
        history.losses += 1;
    }
    let may_cause_outages = history.losses > FREE_LOSSES;
    let last = &last_step.action;
    let backoff = if history.is_retry { WITHIN_RETRY } else { settings.retry };
    match result {
        // The end of every retry is stored, because it would otherwise count as a crash.
        StepResult::Settled(outcome) if history.is_retry => {
            Step::new(Action::Store(None)).reporting(*outcome)
        }
        StepResult::Settled(outcome) => Step::acknowledge(*outcome),
        StepResult::Suspect => {
            history.alone = true;
            Step::new(Action::Wait)
        }
        StepResult::Conflict(_) if history.conflicts < FREE_CONFLICTS => {
            history.conflicts += 1;
            history.alone |= history.conflicts >= CONFLICTS_BEFORE_ALONE;
            Action::Wait.after(AFTER_CONFLICT.pause(history.conflicts))
        }
        // This is probably an outage. The handler is blamed if it recurs while the database works.
        StepResult::Lost(_) if history.lost_at != Some(outages) && !may_cause_outages => {
            history.lost_at = Some(outages);
            Action::Wait.after(backoff.pause(1))
        }
        StepResult::Lost(error) | StepResult::TimedOut(error) => {
            after_failure(settings, history, Cause::Lost, error)
        }
        StepResult::Failed { error, .. } | StepResult::Conflict(error) => {
            after_failure(settings, history, Cause::Failed, error)
        }
        StepResult::Poison { error, .. } => Step::store(Cause::Poison, error),
        StepResult::Locked(_) | StepResult::Crowded(_) => {
            Step { problem: last_step.problem.clone().filter(Problem::is_full), ..last.after(ONE_SECOND) }
        }
        StepResult::Outage(error) => {
            history.lost_at = None;
            history.outages = history.outages.saturating_add(1);
            // A lost connection that cannot be stored was part of this outage.
            let is_excused =
                last.failure().is_some_and(|failure| failure.cause == Cause::Lost && !may_cause_outages);
            let action = if is_excused { &Action::Wait } else { last };
            action.after(backoff.pause(history.outages)).not_ready(NotReady::Database, error)
        }
        // It may be waiting for a slow retry of another message, and nothing would wait behind it once it is stored.
        StepResult::Contended if history.in_place && history.holds + 1 < settings.attempts => {
            history.holds += 1;
            Step::new(Action::Wait)
        }
        _ => set_aside(last, history, result),
    }
}

fn after_failure(settings: &Settings, history: &mut History, cause: Cause, error: &str) -> Step {
    history.failures = history.failures.saturating_add(1);
    if history.in_place && history.failures < settings.attempts {
        Action::Wait.after(settings.retry.pause(history.failures)).reporting(Outcome::Retry)
    } else {
        Step::store(cause, error)
    }
}

/// Decides about a message that cannot be handled now. `inbox_deferred.sql` decides when it is retried or stops.
fn set_aside(last: &Action, history: &mut History, result: &StepResult) -> Step {
    match (result, last.failure().map(|failure| failure.cause)) {
        (StepResult::Behind, _) => Step::new(Action::Store(None)),
        (StepResult::Worn, _) => Step::store(Cause::Redelivered, WORN),
        (StepResult::Early, _) => Step::store(Cause::Early, EARLY),
        // Unlike a failure, this reason needs no lock that the other transaction may have.
        (StepResult::Contended, _) => Step::store(Cause::Early, CONTENDED),
        (StepResult::Mismatch, _) => Step::store(Cause::Mismatch, MISMATCH),
        (StepResult::Invalid(error), _) => Step::store(Cause::Poison, error),
        (StepResult::BadProperty(error), _) => Step::store(Cause::BadProperty, error),
        (StepResult::Crashed(error), _) => Step::store(Cause::Crashed, error),
        (StepResult::Interrupted, _) => Step::new(Action::Store(last.failure().cloned())),
        (StepResult::Full, _) => last.after(ONE_SECOND).not_ready(NotReady::Full, FULL),
        (StepResult::Hold, _) => {
            history.holds = history.holds.saturating_add(1);
            Action::Wait.after(WHILE_HELD.pause(history.holds))
        }
        // The retry has had its outcome, or was interrupted.
        (StepResult::Handled | StepResult::Retrying | StepResult::Blocked, None) if history.is_retry => {
            Step::new(Action::Acknowledge)
        }
        (StepResult::Handled, _) => Step::acknowledge(Outcome::Duplicate),
        (StepResult::Retrying, Some(Cause::Failed | Cause::Lost | Cause::Early)) => {
            Step::acknowledge(Outcome::Retry)
        }
        (StepResult::Retrying | StepResult::Blocked, _) => Step::acknowledge(Outcome::Deferred),
        (StepResult::Stopped, _) => Step::acknowledge(Outcome::Stopped),
        _ => unreachable!("{result:?} cannot follow {last:?}"),
    }
}
