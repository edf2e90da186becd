//! Deferred messages, which the option `retry_for` turns on. The rules are in `sql/inbox_deferred.sql`.
//!
//! A delivery that is not handled is stored in the database and then acknowledged ([`store`]). A task that needs no
//! broker takes the stored messages when they are due ([`dispatcher`]), and starts an attempt at each ([`job`]).

mod dispatcher;
mod job;
mod properties;
mod store;

use std::time::Duration;

pub(super) use dispatcher::Dispatcher;
pub(super) use store::WHILE_FULL;

use super::Shared;
use super::attempt_result::AttemptResult;
use super::event::Event;
use super::outcome::Outcome;
use super::parking::Reason;
use crate::error::Error;
use crate::inbox::storable_texts;

/// Why a message was not handled. The default means that it has not failed.
#[derive(Clone, Debug, Default)]
pub(super) struct Deferral {
    cause: Option<Cause>,
    error: Option<String>,
}

/// The argument `reason` of `inbox_defer` and `inbox_settle`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Failed,
    Early,
    Poison,
    Crashed,
    Mismatch,
}

impl Deferral {
    /// Returns `None` if the message is done with, or if the attempt does not count.
    pub(super) fn after(result: &AttemptResult) -> Option<Self> {
        Some(match result {
            AttemptResult::Defer => Self::default(),
            AttemptResult::Early => Self::new(Cause::Early, "earlier messages of its aggregate are missing"),
            AttemptResult::Exhausted(parking) => Self::new(Cause::Crashed, &parking.error),
            AttemptResult::Failed(error) | AttemptResult::Conflict(error) => Self::new(Cause::Failed, error),
            AttemptResult::Permanent(Reason::Mismatch, error) => Self::new(Cause::Mismatch, error),
            AttemptResult::Permanent(_, error) => Self::new(Cause::Poison, error),
            AttemptResult::Settled(_)
            | AttemptResult::Stale
            | AttemptResult::Alone
            | AttemptResult::Lost(_)
            | AttemptResult::Outage(_) => return None,
        })
    }

    fn new(cause: Cause, error: &str) -> Self {
        Self { cause: Some(cause), error: Some(error.to_owned()) }
    }

    fn reason(&self) -> Option<&'static str> {
        self.cause.map(|cause| match cause {
            Cause::Failed => "failed",
            Cause::Early => "early",
            Cause::Poison => "poison",
            Cause::Crashed => "crashed",
            Cause::Mismatch => "mismatch",
        })
    }

    /// The error's text, and a fallback for a database whose encoding lacks some of its characters.
    fn texts(&self) -> [Option<String>; 2] {
        self.error.as_deref().map_or([None, None], |error| storable_texts(error).map(Some))
    }

    /// Translates the result of `inbox_defer` or `inbox_settle`.
    fn outcome(&self, state: &str) -> Result<Outcome, Error> {
        Ok(match state {
            "retrying" if matches!(self.cause, Some(Cause::Failed | Cause::Early)) => Outcome::Retry,
            "retrying" | "blocked" => Outcome::Deferred,
            "stopped" => Outcome::Stopped,
            "duplicate" | "handled" => Outcome::Duplicate,
            "stale" => Outcome::Stale,
            other => return Err(Error::Unknown(other.to_owned())),
        })
    }
}

impl<C, H> Shared<C, H> {
    /// The argument `retry_for` of the SQL functions.
    fn retry_seconds(&self) -> f64 {
        self.retry_for.unwrap_or_default().as_secs_f64()
    }

    /// Logs and reports what has become of a message that was stored or retried.
    fn report_deferral(&self, event: &Event, deferral: &Deferral, outcome: Outcome, duration: Duration) {
        let (message_id, aggregate) = (&event.message_id, event.aggregate());
        let (reason, error) = (deferral.reason(), deferral.error.as_deref());
        match outcome {
            Outcome::Retry => tracing::info!(message_id, aggregate, reason, error, "deferred for a retry"),
            Outcome::Deferred => tracing::debug!(message_id, aggregate, "deferred behind earlier messages"),
            Outcome::Stopped => tracing::warn!(
                message_id,
                aggregate,
                reason,
                error,
                "the message is stopped and waits for an operator: see `postrider inbox list`"
            ),
            _ => {}
        }
        self.report(event, outcome, duration);
    }
}
