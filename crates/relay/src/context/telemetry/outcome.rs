//! Per-event outcomes for live observers. They contain no payload, so they are safe to expose.

use crate::message::{AggregateKey, Reason};
use crate::pgoutput::Position;

#[cfg(doc)]
use crate::{Counters, Relay};

/// What happened to one event. See [`Relay::report_outcomes`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The event's position.
    pub position: Position,
    /// The message id, if the row has a readable one.
    pub message_id: Option<Box<str>>,
    /// The aggregate, if the row has a readable one.
    pub aggregate: Option<AggregateKey>,
    /// The event type, if the row has a readable one.
    pub event_type: Option<Box<str>>,
    /// When its transaction was committed, microseconds since the Unix epoch.
    pub committed_us: i64,
    /// What happened.
    pub fate: OutcomeKind,
}

/// The kinds of [`Outcome`]. Each is also counted in [`Counters`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutcomeKind {
    /// Confirmed by the broker and routed to a queue.
    Delivered,
    /// Unroutable, and accepted as delivered by configuration.
    Unrouted,
    /// A publish failed.
    Retried(Reason),
    /// Undeliverable, but kept in memory because the relay is holding.
    Held(Reason),
    /// Stored in the quarantine, or parked there again.
    Quarantined(Reason),
}

impl OutcomeKind {
    /// Every label that [`OutcomeKind::words`] returns.
    pub const WORDS: [&str; 5] = ["delivered", "unrouted", "retried", "held", "quarantined"];

    /// The outcome's label and its reason, if any.
    pub fn words(self) -> (&'static str, Option<Reason>) {
        match self {
            OutcomeKind::Delivered => ("delivered", None),
            OutcomeKind::Unrouted => ("unrouted", None),
            OutcomeKind::Retried(reason) => ("retried", Some(reason)),
            OutcomeKind::Held(reason) => ("held", Some(reason)),
            OutcomeKind::Quarantined(reason) => ("quarantined", Some(reason)),
        }
    }
}
