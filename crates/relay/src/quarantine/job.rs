//! The operations that the state machine requests on the quarantine table, and their results.
//!
//! Each [`Job`] is one transaction, and only one runs at a time. Jobs are idempotent, so a job whose commit
//! was not observed is simply run again.

use std::time::Duration;

use crate::message::{AggregateHash, AggregateKey, Reason, StoredMessage};
use crate::outbox::Request;
use crate::pgoutput::Position;

/// Identifies one run of a job. Ids are never reused within a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobId(pub u64);

/// One transaction on the quarantine table.
#[derive(Clone, Debug)]
pub enum Job {
    /// At the start of a session, read the parked aggregates and the first page of stored positions that the
    /// slot will send again. This must wait for any write of the previous session to finish.
    Open {
        /// The page size.
        positions: usize,
    },
    /// Read the next page of stored positions.
    Positions {
        /// The page starts after this position.
        after: Position,
        /// The page size.
        positions: usize,
    },
    /// Insert these rows, leaving existing rows unchanged.
    Store(Vec<NewRow>),
    /// Mark the selected rows `released` if they were parked before the request. Rows that this same request
    /// has already retried are skipped. See also [`Request::automatic`].
    Release(Request),
    /// Mark the selected parked or released rows `discarded` if they precede the request. None of them is in
    /// flight.
    Discard(Request),
    /// Mark the selected released rows `parked`, with all other released rows of their aggregates. None of
    /// them is in flight.
    Park(Request),
    /// Read released rows in position order.
    Page {
        /// Skip these aggregates, because some of their rows are already loaded.
        busy: Vec<AggregateHash>,
        /// Skip these independent rows, which are already loaded.
        busy_rows: Vec<Position>,
        /// The maximum number of rows.
        rows: usize,
        /// Stop once the bodies reach this size. The first row is always read.
        bytes: usize,
    },
    /// Mark released rows `delivered`.
    Delivered(Vec<Position>),
    /// Park a row whose retry failed. Under [`Scope::Key`], also park the other released rows of its
    /// aggregate.
    PutBack(FailedRetry),
    /// Delete old requests and old delivered or discarded rows, provided that the slot cannot send them
    /// again.
    Prune {
        /// Continue after this position.
        after: Option<Position>,
        /// The retention period.
        keep: Duration,
    },
}

/// The result of a [`Job`]. Each kind of job has its own variant.
#[derive(Clone, Debug)]
pub enum JobResult {
    /// For [`Job::Open`].
    Opened {
        /// Every aggregate with a row of [`Scope::Key`] that is parked or released.
        parked: Vec<ParkedAggregate>,
        /// The number of rows that are parked or released.
        undelivered: u64,
        /// Whether any row is released.
        released: bool,
        /// The positions of rows in any state, starting at the slot's position.
        page: PositionPage,
    },
    /// For [`Job::Positions`].
    Positions(PositionPage),
    /// For [`Job::Store`].
    Stored {
        /// The number of rows inserted.
        new: u64,
    },
    /// For [`Job::Release`].
    Released {
        /// The number of rows released.
        rows: u64,
        /// The aggregates of those rows that have [`Scope::Key`].
        aggregates: Vec<AggregateHash>,
    },
    /// For [`Job::Discard`].
    Discarded {
        /// The number of rows discarded.
        rows: u64,
        /// The affected aggregates that have no undelivered row left.
        free: Vec<AggregateHash>,
    },
    /// For [`Job::Park`].
    Parked {
        /// The number of rows parked.
        rows: u64,
        /// The affected or selected aggregates that have no released row left.
        aggregates: Vec<AggregateHash>,
    },
    /// For [`Job::Page`].
    Page {
        /// The rows in position order.
        rows: Vec<RowToRetry>,
        /// Whether there are more released rows, apart from the skipped ones.
        more: bool,
    },
    /// For [`Job::Delivered`].
    Delivered {
        /// The number of rows marked.
        rows: u64,
        /// The affected aggregates that have no undelivered row left.
        free: Vec<AggregateHash>,
    },
    /// For [`Job::PutBack`].
    PutBack,
    /// For [`Job::Prune`].
    Pruned {
        /// Rows deleted.
        rows: u64,
        /// Requests deleted.
        requests: u64,
        /// The position after which to continue, or `None` if the scan is finished.
        next: Option<Position>,
    },
}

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
