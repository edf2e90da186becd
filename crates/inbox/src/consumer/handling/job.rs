//! A message on its way through the consumer.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::policy::History;
use super::step::{Action, Step};
use crate::consumer::event::Event;

/// A delivered or deferred message, and the policy's last decision about it.
#[derive(Clone, Debug)]
pub(crate) struct Job {
    pub(crate) event: Arc<Event>,
    pub(crate) taken: Option<Box<Taken>>,
    pub(crate) history: History,
    pub(crate) step: Step,
    /// The earliest time of the step.
    pub(crate) due: Instant,
    /// How long the last attempt took.
    pub(crate) duration: Duration,
}

/// What `inbox_take` returns about a retry, besides its message.
#[derive(Clone, Debug, Default)]
pub(crate) struct Taken {
    pub(crate) number: i64,
    pub(crate) attempt: i64,
    pub(crate) source: String,
    pub(crate) message_id: String,
    pub(crate) aggregate: Option<String>,
    pub(crate) seq: Option<i64>,
    /// Why the stored message is unusable, if that is so.
    pub(crate) defect: Option<String>,
}

impl Job {
    pub(crate) fn new(event: Arc<Event>, taken: Option<Taken>, now: Instant) -> Self {
        let losses = taken.as_ref().map_or(0, |taken| taken.attempt);
        let history = History { is_retry: taken.is_some(), losses, ..History::default() };
        Self {
            event,
            taken: taken.map(Box::new),
            history,
            step: Step::default(),
            due: now,
            duration: Duration::ZERO,
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        matches!(self.step.action, Action::Acknowledge)
    }

    /// Whether only the next attempt can tell if a lost connection was an outage.
    pub(crate) fn suspects_outage(&self) -> bool {
        self.history.lost_at.is_some()
            && matches!(self.step, Step { action: Action::Wait, outcome: None, .. })
    }

    pub(crate) fn needs_attempt(&self) -> bool {
        matches!(self.step.action, Action::Wait)
    }
}
