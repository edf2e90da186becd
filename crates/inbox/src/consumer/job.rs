//! A message on its way through the consumer.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::event::Event;
use super::policy::History;
use super::step::{Action, Step};

/// A delivered or deferred message, and the policy's last decision about it.
#[derive(Clone, Debug)]
pub(super) struct Job {
    pub(super) event: Arc<Event>,
    pub(super) taken: Option<Box<Taken>>,
    pub(super) history: History,
    pub(super) step: Step,
    /// The earliest time of the step.
    pub(super) due: Instant,
    /// How long the last attempt took.
    pub(super) duration: Duration,
}

/// What `inbox_take` returns about a retry, besides its message.
#[derive(Clone, Debug, Default)]
pub(super) struct Taken {
    pub(super) number: i64,
    pub(super) attempt: i64,
    pub(super) source: String,
    pub(super) message_id: String,
    pub(super) aggregate: Option<String>,
    pub(super) seq: Option<i64>,
    /// Why the stored message is unusable, if that is so.
    pub(super) defect: Option<String>,
}

impl Job {
    pub(super) fn new(event: Arc<Event>, taken: Option<Taken>, now: Instant) -> Self {
        let history = History { is_retry: taken.is_some(), ..History::default() };
        Self {
            event,
            taken: taken.map(Box::new),
            history,
            step: Step::default(),
            due: now,
            duration: Duration::ZERO,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self.step.action, Action::Acknowledge)
    }

    /// Whether only the next attempt can tell if a lost connection was an outage.
    pub(super) fn suspects_outage(&self) -> bool {
        self.history.lost_at.is_some()
            && matches!(self.step, Step { action: Action::Wait, outcome: None, .. })
    }

    pub(super) fn needs_attempt(&self) -> bool {
        matches!(self.step.action, Action::Wait | Action::WaitForPredecessor)
    }
}
