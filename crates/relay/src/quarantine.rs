//! The quarantine as data: what the core asks of the table, and what comes back.
//!
//! Invariants: one [`Job`] is one transaction, and one is under way at a time, in the order in which the
//! core asked; each may be done twice without harm, so that one whose end was not seen is simply done again.

use std::time::Duration;

use sha2::{Digest, Sha256};

use crate::key::AggregateKey;
use crate::lsn::Position;
use crate::reason::Reason;

pub use crate::draft::StoredMessage;

#[expect(deprecated, reason = "re-exports the deprecated names")]
pub use crate::compat::{Done, Draft, Parking, PutBack, Released, Work};
// The deprecated names of tuple structs are re-exports, because a type alias is not a constructor.
pub use {AggregateHash as ParkedKey, JobId as WorkId};

/// Names one piece of work; unique for the life of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobId(pub u64);

/// One transaction on the quarantine table.
#[derive(Clone, Debug)]
pub enum Job {
    /// A session begins: what is parked, and the first page of positions that the slot will send again.
    /// It must wait for whatever the session before is still writing.
    Open {
        /// At most so many positions.
        positions: usize,
    },
    /// The next page of positions, in order.
    Positions {
        /// All are above this one.
        after: Position,
        /// At most so many.
        positions: usize,
    },
    /// Insert these rows; one that is there already stays as it is.
    Store(Vec<NewRow>),
    /// Mark rows `released` that were parked before the request and are not its own doing.
    Release(Request),
    /// Mark rows `discarded` that are parked or released and were stored before the request. None of them is on
    /// its way.
    Discard(Request),
    /// Mark released rows `parked`, each with every other released row of its aggregate. None of them is on its
    /// way.
    Park(Request),
    /// Read released rows, lowest positions first, but of no aggregate that is `busy`, and no row that is.
    Page {
        /// Aggregates whose rows are on their way.
        busy: Vec<AggregateHash>,
        /// Rows of no aggregate that are on their way, or that stand for themselves.
        busy_rows: Vec<Position>,
        /// At most so many rows.
        rows: usize,
        /// No further row once so many bytes of bodies are reached; the first is always read.
        bytes: usize,
    },
    /// Mark released rows `delivered`.
    Delivered(Vec<Position>),
    /// A released row has failed: it is parked again, and with it, under [`Scope::Key`], every other
    /// released row of its aggregate.
    PutBack(FailedRetry),
    /// Delete rows that are delivered or discarded, and requests, once they are old enough and the slot cannot
    /// send them again.
    Prune {
        /// Rows at or below this position have been looked at.
        after: Option<Position>,
        /// How long they are kept.
        keep: Duration,
    },
}

/// What became of a [`Job`]; the variants follow it one by one.
#[derive(Clone, Debug)]
pub enum JobResult {
    /// For [`Job::Open`].
    Opened {
        /// Every aggregate with a row of [`Scope::Key`] that is parked or released.
        parked: Vec<ParkedAggregate>,
        /// Rows that are parked or released.
        undelivered: u64,
        /// Whether any row is released.
        released: bool,
        /// Positions at or above the slot's, of rows in any state.
        page: PositionPage,
    },
    /// For [`Job::Positions`].
    Positions(PositionPage),
    /// For [`Job::Store`].
    Stored {
        /// Rows that were not there before.
        new: u64,
    },
    /// For [`Job::Release`].
    Released {
        /// Rows that are released now.
        rows: u64,
        /// Their aggregates, as far as rows of [`Scope::Key`] are concerned.
        aggregates: Vec<AggregateHash>,
    },
    /// For [`Job::Discard`].
    Discarded {
        /// Rows that are discarded now.
        rows: u64,
        /// Their aggregates in which nothing is parked or released any more.
        free: Vec<AggregateHash>,
    },
    /// For [`Job::Park`].
    Parked {
        /// Rows that are parked now.
        rows: u64,
        /// Their aggregates, and those named, in which nothing is released.
        aggregates: Vec<AggregateHash>,
    },
    /// For [`Job::Page`].
    Page {
        /// The rows, by position.
        rows: Vec<RowToRetry>,
        /// Whether others are released beside these and the busy ones.
        more: bool,
    },
    /// For [`Job::Delivered`].
    Delivered {
        /// Rows that are delivered now.
        rows: u64,
        /// Their aggregates in which nothing is parked or released any more.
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
        /// The last row looked at, if there may be others above.
        next: Option<Position>,
    },
}

/// Positions of rows that the slot sends again, in order.
#[derive(Clone, Debug, Default)]
pub struct PositionPage {
    /// The positions.
    pub positions: Vec<Position>,
    /// Whether there are none above the last.
    pub complete: bool,
}

/// An aggregate with undelivered rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParkedAggregate {
    /// Its name in the table.
    pub key: AggregateHash,
    /// The lowest undelivered position.
    pub first: Position,
    /// Whether rows of it are released.
    pub releasing: bool,
}

/// One event for the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewRow {
    /// Where the event stands.
    pub position: Position,
    /// What is parked with it.
    pub scope: Scope,
    /// Stored as `released`, because its aggregate is being sent from the table; else as `parked`.
    pub released: bool,
    /// Why.
    pub reason: Reason,
    /// What exactly, in words.
    pub detail: String,
    /// Attempts made.
    pub attempts: u32,
    /// The aggregate; `None` where the row does not tell.
    pub aggregate: Option<AggregateKey>,
    /// When its transaction was committed, microseconds since the Unix epoch.
    pub committed_us: i64,
    /// The message, or what could be made of it.
    pub draft: StoredMessage,
}

/// A row that is to be sent from the table.
#[derive(Clone, Debug)]
pub struct RowToRetry {
    /// Where the event stands.
    pub position: Position,
    /// What was parked with it.
    pub scope: Scope,
    /// The aggregate; `None` where the row does not tell.
    pub aggregate: Option<AggregateHash>,
    /// When its transaction was committed, microseconds since the Unix epoch.
    pub committed_us: i64,
    /// The message as it stands in the table.
    pub draft: StoredMessage,
    /// What an edit has made of it that cannot be read, in words; the rest of the draft is then void.
    pub fault: Option<String>,
}

/// A released row that has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedRetry {
    /// The row.
    pub position: Position,
    /// Why.
    pub reason: Reason,
    /// What exactly, in words.
    pub detail: String,
    /// Attempts made this time.
    pub attempts: u32,
}

/// What an operator asks of rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Where the request stands in the log; rows behind it are not meant.
    pub position: Position,
    /// The request's `id` in `postrider.command`.
    pub id: i64,
    /// Who asks.
    pub by: String,
    /// Every row of these aggregates.
    pub aggregates: Vec<AggregateHash>,
    /// These rows.
    pub positions: Vec<Position>,
}

/// What goes into quarantine with a poisonous event (`quarantine.scope`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The later events of its aggregate are parked behind it.
    Key,
    /// Only the event.
    Event,
}

impl Scope {
    /// The word in the table.
    pub fn as_str(self) -> &'static str {
        match self {
            Scope::Key => "key",
            Scope::Event => "event",
        }
    }
}

/// Names an aggregate in 16 bytes, however long its type and id are: the first half of the SHA-256 of the
/// type, a NUL, and the id, in UTF-8.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AggregateHash(pub [u8; 16]);

impl AggregateHash {
    /// The aggregate's name in the table.
    pub fn of(key: &AggregateKey) -> Self {
        let digest: [u8; 32] = Sha256::digest(key.as_bytes()).into();
        let (half, _) = digest.split_at(16);
        Self(half.try_into().expect("half of 32 bytes"))
    }
}
