//! Descriptions of single events for the status page and for traces. They contain no payload.

use std::sync::Arc;

use super::OutcomeKind;
use crate::message::AggregateKey;
use crate::pgoutput::Position;

/// Identifies an event and its route. A part is `None` if the row has no readable value for it.
#[derive(Clone, Debug, Default)]
#[expect(missing_docs, reason = "the names of the fields say what they contain")]
pub struct EventSummary {
    pub position: Position,
    pub message_id: Option<Box<str>>,
    pub aggregate: Option<AggregateKey>,
    pub event_type: Option<Box<str>>,
    pub exchange: Option<Arc<str>>,
    pub routing_key: Option<Box<str>>,
    /// The commit time in microseconds since the Unix epoch.
    pub committed_us: i64,
    /// Failed publishes since the event was last read.
    pub failures: u32,
}

/// The outcome of an event that has a sampled trace context.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the names of the fields say what they contain")]
pub struct TracedEvent {
    pub event: EventSummary,
    /// The W3C trace context. Only its sampled flag has been examined.
    pub traceparent: Box<str>,
    pub tracestate: Option<Box<str>>,
    /// Delivered, unrouted or quarantined.
    pub outcome: OutcomeKind,
    /// Where the event was last read from: `outbox`, `quarantine`, `spilled` or `scheduled`.
    pub read_from: &'static str,
}
