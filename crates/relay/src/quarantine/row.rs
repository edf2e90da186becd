//! The rows of the quarantine table, as tasks write and read them.

use crate::message::{AggregateHash, AggregateKey, Reason, StoredMessage};
use crate::outbox::{Erasures, EventIdentity};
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

/// Why a row waits or has failed. This is the column `cause`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowCause {
    /// The route failed, so the same message may succeed later.
    Route,
    /// The message is invalid, or the broker refuses it.
    Message,
    /// An earlier event of the aggregate failed.
    Follower,
    /// The row was spilled because its aggregate has many events.
    BusyAggregate,
    /// The row was spilled because the broker rejects its aggregate's first event.
    RejectingRoute,
    /// The row was spilled because it is part of a replay to another exchange.
    Replay,
    /// The row is scheduled.
    DueTime,
}

impl RowCause {
    /// Whether the row has the state `waiting` or `scheduled`.
    pub fn is_waiting(self) -> bool {
        matches!(self, Self::BusyAggregate | Self::RejectingRoute | Self::Replay | Self::DueTime)
    }

    /// The value of the column `cause`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Route => "route",
            Self::Message => "message",
            Self::Follower => "follower",
            Self::BusyAggregate => "busy_aggregate",
            Self::RejectingRoute => "rejecting_route",
            Self::Replay => "replay",
            Self::DueTime => "due_time",
        }
    }
}

/// An event to insert into the quarantine table. Its cause determines the row's state.
///
/// A waiting row has the reason `follower` and a scheduled row the reason `scheduled`. Any other reason is a
/// mapping failure, for which the row is parked when its turn comes.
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
    pub message: StoredMessage,
    /// Why the row waits or has failed.
    pub cause: RowCause,
    /// The due time of a scheduled row, in microseconds since the Unix epoch. `i64::MAX` is `infinity`.
    pub due_us: Option<i64>,
    /// The replay that the event belongs to.
    pub replay: Option<i64>,
    /// The event was erased while it waited for this task.
    pub is_erased: bool,
    /// The JSON of the outbox row's key, if that row is to be marked.
    pub row_key: Option<Box<str>>,
}

impl NewRow {
    /// Whether the row must be omitted. `unseen` are the erasures that the relay may not know of yet.
    pub fn is_omitted(&self, unseen: &Erasures) -> bool {
        self.is_erased
            || unseen.contains(EventIdentity {
                commit_lsn: self.position.commit_lsn,
                committed_us: self.committed_us,
                ids: [self.message.message_id.as_deref(), self.message.outbox_id()],
                aggregate: self.aggregate.as_ref(),
                is_replay: self.replay.is_some(),
            })
    }
}

/// A released, spilled or scheduled row that was read from the table.
#[derive(Clone, Debug)]
pub struct StoredRow {
    /// The event's position.
    pub position: Position,
    /// Whether the row blocks its aggregate.
    pub scope: Scope,
    /// The aggregate, if the outbox row had a readable one.
    pub aggregate: Option<AggregateHash>,
    /// When its transaction was committed, microseconds since the Unix epoch. For a scheduled row, its due time.
    pub committed_us: i64,
    /// The stored message.
    pub message: StoredMessage,
    /// The reason and the error text, if a waiting event could not be mapped or an edit has made the row unreadable.
    pub failure: Option<(Reason, String)>,
    /// The replay that a waiting event belongs to.
    pub replay: Option<i64>,
    /// Whether a waiting row has the cause [`RowCause::Replay`].
    pub is_redirected: bool,
}

impl StoredRow {
    /// The aggregate within which the row is ordered, or `None` if it is independent.
    pub(super) fn order_key(&self) -> Option<AggregateHash> {
        self.aggregate.filter(|_| self.scope == Scope::Key)
    }

    pub(super) fn unit(&self) -> Unit {
        self.order_key().map_or(Unit::Row(self.position), Unit::Aggregate)
    }
}

/// Rows that are read together and sent in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unit {
    /// The rows of one aggregate.
    Aggregate(AggregateHash),
    /// One row that is independent of its aggregate, such as a scheduled one.
    Row(Position),
}

/// A stored row that could not be delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedRetry {
    /// The row's position.
    pub position: Position,
    /// The kind of failure.
    pub reason: Reason,
    /// The error text.
    pub detail: String,
    /// Why the row has failed.
    pub cause: RowCause,
    /// The attempts made since the row was read.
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
