//! The state machine's settings.

use std::time::Duration;

use super::backoff::Backoff;
use crate::mapping;
use crate::message::{Message, matches_topic};

/// The limits and policies of a relay.
#[derive(Clone, Debug)]
pub struct Settings {
    /// How rows become messages.
    pub mapping: mapping::Settings,
    /// The maximum number of windows in flight, not counting extra lanes.
    pub lanes: usize,
    /// The number of windows in flight beyond [`Self::lanes`]. They are used only while the round trip to the broker
    /// would otherwise limit throughput or delay new events.
    pub extra_lanes: usize,
    /// The maximum number of events per window.
    pub window_events: usize,
    /// The maximum number of events in flight per aggregate. Above 1, a rejected event can be overtaken.
    pub events_per_key: usize,
    /// Reading pauses at this many outstanding events.
    pub in_flight_events: usize,
    /// Reading pauses once outstanding events use this many bytes. The last event may exceed it.
    pub in_flight_bytes: usize,
    /// The size up to which waiting events may be stored in the quarantine table, or 0 for none.
    pub spill_bytes: u64,
    /// The maximum publishing rate, or 0 for no limit.
    pub events_per_second: u32,
    /// The slot's name. Requests for other slots are ignored.
    pub slot: String,
    /// The delay before a failed publish is retried.
    pub backoff: Backoff,
    /// An event is undeliverable after this many failed publishes, not counting nacks.
    pub attempts: u32,
    /// How to handle an undeliverable event.
    pub scope: QuarantineScope,
    /// How to handle an event for which no queue is bound.
    pub unrouted: Unrouted,
    /// Topic patterns for the routing keys that need no queue. [`Unrouted::Drop`] applies to those.
    pub optional_keys: Vec<String>,
    /// The relay holds after this many consecutive undeliverable events. 0 disables the limit.
    pub burst_events: u32,
    /// Retry events that were quarantined because of their route, without an operator.
    pub auto_retry: bool,
    /// How long requests and delivered or discarded quarantine rows are kept. `None` keeps them forever.
    pub retention: Option<Duration>,
    /// The longest interval between checks of the slot and the publication.
    pub report_every: Duration,
    /// Collect the outcomes of events with a sampled trace context. The caller must take them regularly.
    pub tracing: bool,
    /// The seed of the jitter.
    pub seed: u64,
}

impl Settings {
    /// How to handle this message if no queue is bound for it.
    pub(crate) fn unrouted_for(&self, message: &Message) -> Unrouted {
        if self.is_optional(message) { Unrouted::Drop } else { self.unrouted }
    }

    /// Whether the message's routing key needs no subscriber.
    pub(crate) fn is_optional(&self, message: &Message) -> bool {
        self.optional_keys.iter().any(|pattern| matches_topic(pattern, message.routing_key()))
    }
}

/// `quarantine.scope`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QuarantineScope {
    /// Quarantine the event and the later events of its aggregate.
    Key,
    /// Quarantine only the event.
    Event,
    /// Quarantine nothing, and stop publishing new events until this one is delivered.
    Halt,
}

/// `quarantine.unrouted`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Unrouted {
    /// Quarantine the event and the later events of its aggregate.
    Key,
    /// Quarantine only the event.
    Event,
    /// Retry the event. Then count it, and acknowledge it as if it had been delivered.
    Accept,
    /// Like [`Self::Accept`], but without a retry.
    Drop,
}

impl Unrouted {
    /// Whether an unrouted event is acknowledged without being delivered or quarantined.
    pub fn discards(self) -> bool {
        matches!(self, Self::Accept | Self::Drop)
    }
}
