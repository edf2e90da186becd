//! Tells the application what happens to a message: through the metrics, the log and the listener.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use tracing::{debug, error, warn};

use super::job::Job;
use super::policy::{CONTENDED, FULL, WORN};
use super::result::StepResult;
use super::step::{Action, Cause};
use crate::consumer::event::Event;
use crate::consumer::outcome::Outcome;
use crate::consumer::telemetry::counters::ConsumerMetrics;

/// A consumer at its limit reaches it again with almost every message. That is logged only after this time without.
const FULL_QUIET: Duration = Duration::from_secs(60);

type Listener = Box<dyn Fn(&Event, Outcome, Duration) + Send + Sync>;

pub(crate) struct Reporter {
    pub(crate) listener: Option<Listener>,
    metrics: Arc<ConsumerMetrics>,
    last_full: Mutex<Option<Instant>>,
}

impl Reporter {
    pub(crate) fn new(metrics: Arc<ConsumerMetrics>) -> Self {
        Self { listener: None, metrics, last_full: Mutex::default() }
    }

    /// Reports the result of the action `last`, and the step that the policy has chosen.
    pub(crate) fn report(&self, job: &Job, last: &Action, result: &StepResult) {
        let event = &job.event;
        self.count(job, result);
        self.log(job, last, result);
        if let (Some(listener), Some(outcome)) = (&self.listener, job.step.outcome)
            && catch_unwind(AssertUnwindSafe(|| listener(event, outcome, job.duration))).is_err()
        {
            error!(
                message_id = event.message_id,
                aggregate = event.aggregate(),
                "the outcome listener panicked"
            );
        }
    }

    fn count(&self, job: &Job, result: &StepResult) {
        let metrics = &self.metrics;
        match result {
            StepResult::Early => metrics.early.increment(),
            StepResult::Mismatch => metrics.mismatches.increment(),
            StepResult::Retrying | StepResult::Blocked | StepResult::Stopped if !job.history.is_retry => {
                metrics.deferred.increment();
            }
            StepResult::Failed { is_unique_violation: true, .. }
            | StepResult::Poison { is_unique_violation: true, .. } => metrics.unique_violations.increment(),
            _ => {}
        }
        match job.step.outcome {
            Some(Outcome::Process) => metrics.handled.increment(),
            Some(Outcome::Duplicate) => metrics.duplicates.increment(),
            Some(Outcome::Stale) => metrics.stale.increment(),
            Some(Outcome::Retry) => metrics.retries.increment(),
            Some(Outcome::Stopped) => metrics.stopped.increment(),
            _ => {}
        }
    }

    /// A failure is logged together with what has become of the message.
    fn log(&self, job: &Job, last: &Action, result: &StepResult) {
        let event = &job.event;
        let (message_id, aggregate) = (&event.message_id, event.aggregate());
        let failure = last.failure().filter(|failure| failure.cause != Cause::Redelivered);
        let (reason, error) = failure.map(|failure| (failure.cause.reason(), &failure.error)).unzip();
        match result {
            StepResult::Settled(Outcome::Stale) => warn!(
                message_id,
                aggregate,
                seq = event.aggregate_seq,
                "the message is stale and was not handled: its aggregate is already past its sequence number"
            ),
            StepResult::Settled(outcome) => debug!(message_id, aggregate, "{outcome}"),
            StepResult::Failed { error, .. }
            | StepResult::Conflict(error)
            | StepResult::Lost(error)
            | StepResult::TimedOut(error)
                if job.step.outcome == Some(Outcome::Retry) =>
            {
                warn!(message_id, aggregate, error, "failure {}", job.history.failures);
            }
            StepResult::Worn => warn!(message_id, aggregate, "deferring the message: {WORN}"),
            StepResult::Conflict(error) => debug!(message_id, aggregate, "conflict: {error}"),
            StepResult::Lost(error) => warn!(message_id, aggregate, "lost the database connection: {error}"),
            StepResult::Outage(error) => {
                warn!(message_id, aggregate, "message delayed by an outage: {error}");
            }
            StepResult::Locked(error) => warn!(message_id, aggregate, "waiting for a lock: {error}"),
            StepResult::Contended => warn!(message_id, aggregate, "waiting for a lock: {CONTENDED}"),
            StepResult::Crowded(error) => {
                warn!(message_id, aggregate, "waiting for a database connection: {error}");
            }
            StepResult::Retrying | StepResult::Blocked if error.is_some() => {
                warn!(message_id, aggregate, reason, error, "deferred for a retry");
            }
            StepResult::Retrying | StepResult::Blocked => debug!(message_id, aggregate, "deferred"),
            StepResult::Stopped => error!(
                message_id,
                aggregate,
                reason,
                error,
                "the message is stopped and waits for an operator: `postrider inbox list` shows the reason"
            ),
            StepResult::Full => {
                let last =
                    self.last_full.lock().unwrap_or_else(PoisonError::into_inner).replace(Instant::now());
                if last.is_none_or(|last| last.elapsed() >= FULL_QUIET) {
                    error!(message_id, aggregate, "{FULL}");
                }
            }
            _ => {}
        }
    }
}
