//! The rows of the quarantine table, as tasks write and read them.

use crate::message::{AggregateHash, AggregateKey, Reason, StoredMessage};
use crate::pgoutput::Position;

/// A page of positions that have a quarantine row and that the slot will send again.
#[derive(Clone, Debug, Default)]
pub struct PositionPage {
    /// The positions in ascending order.
    pub positions: Vec<Position>,
    /// Whether this is the last page.
    pub complete: bool,
}

/// An aggregate with undelivered rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParkedAggregate {
    /// The aggregate.
    pub key: AggregateHash,
    /// The lowest undelivered position.
    pub first: Position,
    /// Whether any of its rows is released.
    pub releasing: bool,
}

/// An event to insert into the quarantine table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewRow {
    /// The event's position.
    pub position: Position,
    /// Whether the row blocks its aggregate.
    pub scope: Scope,
    /// Store the row as `released` instead of `parked`, because its aggregate is being retried.
    pub released: bool,
    /// The kind of failure.
    pub reason: Reason,
    /// The error text.
    pub detail: String,
    /// Attempts made.
    pub attempts: u32,
    /// The aggregate, if the outbox row had a readable one.
    pub aggregate: Option<AggregateKey>,
    /// When its transaction was committed, microseconds since the Unix epoch.
    pub committed_us: i64,
    /// The message, or the parts of it that could be built.
    pub draft: StoredMessage,
}

/// A released row that was read from the table.
#[derive(Clone, Debug)]
pub struct RowToRetry {
    /// The event's position.
    pub position: Position,
    /// Whether the row blocks its aggregate.
    pub scope: Scope,
    /// The aggregate, if the outbox row had a readable one.
    pub aggregate: Option<AggregateHash>,
    /// When its transaction was committed, microseconds since the Unix epoch.
    pub committed_us: i64,
    /// The stored message.
    pub draft: StoredMessage,
    /// The error text if a manual edit has made the row unreadable. The stored message is then ignored.
    pub fault: Option<String>,
}

/// A released row that could not be delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedRetry {
    /// The row's position.
    pub position: Position,
    /// The kind of failure.
    pub reason: Reason,
    /// The error text.
    pub detail: String,
    /// The attempts made during this retry.
    pub attempts: u32,
}

/// How a quarantined event affects its aggregate (`quarantine.scope`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The later events of its aggregate are parked behind it.
    Key,
    /// Later events of its aggregate are published as usual.
    Event,
}

impl Scope {
    /// The value of the column `scope`.
    pub fn as_str(self) -> &'static str {
        match self {
            Scope::Key => "key",
            Scope::Event => "event",
        }
    }
}
