//! The operations that the state machine requests on the quarantine table, and their results.
//!
//! Each [`Task`] is one transaction, and only one runs at a time. Tasks are idempotent, so a task whose commit was
//! not observed is run again.

#![expect(missing_docs, reason = "the comment of a variant describes its fields")]

use std::ops::Range;
use std::time::Duration;

use super::row::{FailedRetry, NewRow, ParkedAggregate, PositionPage, Scope, StoredRow, Unit};
use crate::message::AggregateHash;
use crate::outbox::{OperatorAction, Request};
use crate::pgoutput::Position;

pub use crate::context::ReplayProgress;
pub use crate::outbox::{Decision, Erasures};

/// Identifies one run of a task. Ids are never reused within a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskId(pub u64);

/// One transaction on the quarantine table.
#[derive(Clone, Debug)]
pub enum Task {
    /// At the start of a session, read the parked aggregates and the first `positions` stored positions that the
    /// slot will send again. This must wait for any write of the previous session to finish.
    Open { positions: usize },
    /// Read the next page of stored positions.
    Positions { after: Position, positions: usize },
    /// Insert these rows, leaving existing rows unchanged. Either all of them are waiting or all have failed. Omit the
    /// erased ones, including those of an erasure that the relay has not seen yet.
    Store(Vec<NewRow>),
    /// Read the state of the aggregates that a decision has changed, and record that the relay has seen it.
    Refresh(Refresh),
    /// Execute an unapplied request, on the rows that precede it and that it has not changed
    /// before. A row that it parks or discards is not in flight.
    Request { action: OperatorAction, request: Request, arrival: Arrival },
    /// Release rows that were parked because of their route, for one round of `quarantine.auto_retry`.
    AutoRetry,
    /// Read released rows in position order.
    Page {
        /// Skip these aggregates.
        busy: Vec<AggregateHash>,
        /// Skip these independent rows.
        busy_rows: Vec<Position>,
        /// The maximum number of rows.
        rows: usize,
        /// Stop once the rows reach this size. The first row is always read.
        bytes: usize,
    },
    /// Mark confirmed rows `delivered`, even if an operator has stopped them since they were read.
    Delivered(Vec<Position>),
    /// Park a row whose retry failed. Under [`Scope::Key`], also park the other released rows of its aggregate.
    PutBack(FailedRetry),
    /// Delete requests and finished rows that are older than `keep` and that the slot cannot send again.
    Prune { after: Option<Position>, keep: Duration },
    /// Read waiting rows. Cancelled rows are marked instead of returned.
    Read {
        /// The units to read, each with a lower bound for the positions of its rows.
        units: Vec<(Unit, Position)>,
        /// The maximum number of rows per unit.
        rows: usize,
        /// Stop once the rows reach this size. The first row is always read.
        bytes: usize,
    },
    /// Read scheduled rows that are due by the database's clock. Cancelled rows are marked instead of returned.
    ReadDue {
        /// Continue after this row.
        after: Option<DueRow>,
        /// The maximum number of rows.
        rows: usize,
        /// Stop once the rows reach this size. The first row is always read.
        bytes: usize,
    },
    /// Record what became of waiting rows and of replayed events.
    Finish {
        /// The rows to delete.
        delivered: Vec<Position>,
        /// The rows to park. Under [`Scope::Key`], the other waiting rows of the aggregate are parked too.
        failed: Vec<(FailedRetry, Scope)>,
        /// The counts to add for each replay.
        replays: Vec<ReplayProgress>,
    },
    /// Read what does not arrive through the stream, and mark cancelled rows.
    Survey(Survey),
    /// Count the rows that are parked or released. `expected` is their number after the decision `last_decision`.
    Recount { expected: u64, last_decision: i64 },
}

/// The argument of [`Task::Refresh`].
#[derive(Clone, Debug)]
pub struct Refresh {
    /// The decision. The relay is sending none of the events that it stopped, and has recorded their confirms.
    pub decision: Decision,
    /// Whether the decision came through the stream, so that the relay has stored all earlier events.
    pub(crate) is_streamed: bool,
    /// The highest id of a decision whose rows the relay has stopped sending.
    pub seen: i64,
    /// Those ids up to `seen` whose decisions still wait for the broker.
    pub unsettled: Vec<i64>,
    /// For an erasure, the number of its events that were in flight and have been confirmed.
    pub delivered: usize,
}

/// How a request has reached the relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    Stream,
    /// The request was read from its table while reading was paused, so its position is a lower bound. When it arrives
    /// through the stream, it must skip the rows that it has changed.
    Early,
}

/// A place in the order in which scheduled rows are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DueRow {
    /// The due time in microseconds since the Unix epoch.
    pub due_us: i64,
    /// The event's position.
    pub position: Position,
}

/// The questions of a [`Task::Survey`].
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// List the aggregates that have waiting rows.
    pub aggregates: bool,
    /// Count the rows.
    pub counts: bool,
    /// If set, read the requests that the slot has not passed, except those with these ids.
    pub requests_except: Option<Vec<i64>>,
    /// If set, read the next decisions with a higher id.
    pub decisions_after: Option<i64>,
    /// No waiting row has a lower position. `None` if there is no waiting row.
    pub oldest_from: Option<Position>,
    /// If set, mark the scheduled rows that the cancellations after this number refer to.
    pub cancellations_after: Option<i64>,
}

/// The answers of a [`Task::Survey`].
#[derive(Clone, Debug, Default)]
pub struct SurveyResult {
    /// Each aggregate with waiting rows, their lowest position and their number.
    pub aggregates: Vec<(AggregateHash, Position, u32)>,
    /// The number of rows, if they were counted.
    pub counts: Option<RowCounts>,
    /// The requests that were asked for, and every request that cancels replays, by ascending id.
    pub requests: Vec<RequestRow>,
    /// The position and the commit time of the first waiting row.
    pub oldest: Option<(Position, i64)>,
    /// For how long the first scheduled row has been due.
    pub lateness: Duration,
    /// The number of the last cancellation that was examined.
    pub last_cancellation: Option<i64>,
}

/// A row of `postrider.command`.
#[derive(Clone, Debug)]
pub struct RequestRow {
    /// The column `id`.
    pub id: i64,
    /// The column `verb`.
    pub verb: String,
    /// The column `argument`, as JSON.
    pub argument: String,
    /// The column `requested_by`.
    pub by: String,
}

/// Numbers of rows, or a change of those numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowCounts {
    /// Rows that are parked or released.
    pub quarantined: i64,
    /// Rows in the state `waiting`.
    pub spilled: i64,
    /// The size of the waiting rows.
    pub spilled_bytes: i64,
    /// Rows in the state `scheduled`.
    pub scheduled: i64,
}

impl std::ops::AddAssign for RowCounts {
    fn add_assign(&mut self, change: Self) {
        self.quarantined += change.quarantined;
        self.spilled += change.spilled;
        self.spilled_bytes += change.spilled_bytes;
        self.scheduled += change.scheduled;
    }
}

/// The result of a [`Task`].
#[derive(Clone, Debug)]
pub struct TaskResult {
    /// What the task returns.
    pub output: TaskOutput,
    /// How the task changed the numbers of rows, apart from what `output` states.
    pub change: RowCounts,
    /// The id of the last decision that had been applied when the task began, or 0.
    pub last_decision: i64,
}

/// What a [`Task`] returns.
#[derive(Clone, Debug)]
pub enum TaskOutput {
    /// For [`Task::Open`].
    Opened {
        /// Every aggregate with a row of [`Scope::Key`] that is parked or released.
        parked: Vec<ParkedAggregate>,
        /// The aggregates that were discarded as a whole, each with the positions of the followers that the slot may send.
        discarded: Vec<(AggregateHash, Range<Position>)>,
        /// The erasures whose events the source may still send.
        erased: Box<Erasures>,
        /// The number of rows that are parked or released.
        undelivered: u64,
        /// Whether any row is released.
        released: bool,
        /// The positions of rows in any state, starting at the slot's position.
        page: PositionPage,
    },
    /// For [`Task::Positions`].
    Positions(PositionPage),
    /// For [`Task::Store`] of failed events. New rows take the state of their aggregate's first undelivered row, because a
    /// decision may have changed it. They are released if no such row precedes a follower. `released` lists the
    /// aggregates whose rows were released in either way, and `free` those of omitted rows that have no undelivered row.
    Quarantined { released: Vec<AggregateHash>, free: Vec<AggregateHash> },
    /// For [`Task::Refresh`]: each aggregate that the decision names, directly or through a row, and whether its rows are
    /// released. That is `None` if it has no undelivered row.
    Refreshed(Vec<(AggregateHash, Option<bool>)>),
    /// For [`Task::Request`], [`Task::AutoRetry`] and [`Task::Delivered`].
    Changed {
        /// The number of rows whose state has changed.
        rows: u64,
        /// After a retry, the aggregates with released rows. After parking, those with no released row left. Otherwise
        /// those with no undelivered row left.
        aggregates: Vec<AggregateHash>,
    },
    /// For [`Task::Page`]. `more` tells whether there are other released rows, apart from the skipped ones.
    Page { rows: Vec<StoredRow>, more: bool },
    /// For [`Task::Prune`]: the numbers deleted, and the position after which to continue if the scan is unfinished.
    Pruned { rows: u64, requests: u64, next: Option<Position> },
    /// For [`Task::Store`] of waiting or scheduled events.
    Stored {
        /// The database's time in microseconds since the Unix epoch.
        now_us: i64,
    },
    /// For [`Task::Read`].
    Read {
        /// The rows of each unit in position order.
        rows: Vec<StoredRow>,
        /// How many of the units were read. The size limit may have excluded the last ones.
        units: usize,
    },
    /// For [`Task::ReadDue`].
    Due {
        /// The rows that are due.
        rows: Vec<StoredRow>,
        /// The last row that was returned or found cancelled.
        last: Option<DueRow>,
        /// The time until the row after that is due, if there is one.
        wait: Option<Duration>,
    },
    /// For [`Task::PutBack`] and [`Task::Finish`].
    Done,
    /// For [`Task::Survey`].
    Surveyed(Box<SurveyResult>),
    /// For [`Task::Recount`].
    Recounted {
        /// The number of rows.
        undelivered: u64,
        /// If that is less than expected, the aggregates that still have such a row of [`Scope::Key`].
        parked: Option<Vec<AggregateHash>>,
    },
}
