//! The aggregate that limits throughput, and the advice that `status` and the status page give about it.

use postrider_relay::Relay;
use serde::{Deserialize, Serialize};

/// Longer names are cut, because they come from rows of any size and are copied at every update.
const NAME_CHARS_MAX: usize = 255;

pub(super) fn cut(name: &str) -> String {
    name.chars().take(NAME_CHARS_MAX).collect()
}

/// An aggregate whose events wait only for the confirms of its own earlier events.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LimitingAggregate {
    pub(crate) aggregate_type: String,
    pub(crate) aggregate_id: String,
    /// Its events in the relay's memory. More may be waiting in PostgreSQL.
    pub queued_events: usize,
}

impl LimitingAggregate {
    /// Why one aggregate can limit the throughput.
    pub const CAUSE: &str = "To keep their order, its events wait for RabbitMQ to confirm earlier ones.";
    /// What an operator can do about it.
    pub const OPTIONS: [&str; 4] = [
        "Use finer-grained aggregate ids if these events need no common order.",
        "Run the relay closer to RabbitMQ to shorten each round trip.",
        "Raise rabbitmq.events_per_key. A rejected event can then be overtaken.",
        "Set outbox.ordered = false if no consumer depends on order.",
    ];

    pub(crate) fn of(relay: &Relay) -> Option<Self> {
        let (key, queued_events) = relay.limiting_aggregate()?;
        let (aggregate_type, aggregate_id) = key.parts();
        Some(Self { aggregate_type: cut(aggregate_type), aggregate_id: cut(aggregate_id), queued_events })
    }

    /// The name in the form that `--aggregate` accepts.
    pub fn name(&self) -> String {
        format!("{}/{}", self.aggregate_type, self.aggregate_id)
    }
}
