//! Jobs, the predecessors of tasks. They cover only the rows of events that have failed.

use std::time::Duration;

#[cfg(doc)]
use crate::quarantine::Scope;
use crate::quarantine::task::{RowCounts, Task, TaskOutput, TaskResult};
use crate::quarantine::{
    AggregateHash, FailedRetry, NewRow, ParkedAggregate, PositionPage, Request, RowToRetry,
};
use crate::{OperatorAction, Position};

/// One transaction on the quarantine table.
#[deprecated(note = "use `Relay::next_output`, which returns tasks")]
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
#[deprecated(note = "use `Relay::on_task_result`")]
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

impl Request {
    /// The request of a [`Job::Release`] under `quarantine.auto_retry`. It names no rows: the job selects those that
    /// were parked because of their route, and returns every aggregate that has released rows.
    #[deprecated(note = "automatic retry is a task of its own")]
    pub fn automatic() -> Self {
        Self {
            position: Position::default(),
            id: 0,
            by: String::new(),
            aggregates: Vec::new(),
            positions: Vec::new(),
        }
    }

    /// Whether this is [`Request::automatic`]. An operator's request always has a position in the WAL.
    #[deprecated(note = "automatic retry is a task of its own")]
    pub fn is_automatic(&self) -> bool {
        self.position == Position::default()
    }
}

/// Converts a task to a job. If no job expresses the task, the error is the output that it has when nothing changes.
pub(super) fn job_for(task: &Task) -> Result<Job, TaskOutput> {
    Ok(match task.clone() {
        Task::Open { positions } => Job::Open { positions },
        Task::Positions { after, positions } => Job::Positions { after, positions },
        Task::Store(rows) if !rows[0].is_waiting() => {
            Job::Store(rows.into_iter().map(|row| row.row).collect())
        }
        Task::Request { action: OperatorAction::Retry, request, .. } => Job::Release(request),
        Task::Request { action: OperatorAction::Discard, request, .. } => Job::Discard(request),
        Task::Request { action: OperatorAction::Park, request, .. } => Job::Park(request),
        Task::AutoRetry => Job::Release(Request::automatic()),
        Task::Page { busy, busy_rows, rows, bytes } => Job::Page { busy, busy_rows, rows, bytes },
        Task::Delivered(positions) => Job::Delivered(positions),
        Task::PutBack(row, _) => Job::PutBack(row),
        Task::Prune { after, keep } => Job::Prune { after, keep },
        Task::Survey(_) => return Err(TaskOutput::Surveyed(Box::default())),
        // A relay that runs jobs is sent requests to execute, and reads earlier decisions when it opens the table.
        Task::Refresh(_) => return Err(TaskOutput::Refreshed(Vec::new())),
        Task::Recount { expected, .. } => {
            return Err(TaskOutput::Recounted { undelivered: expected, parked: None });
        }
        Task::Store(_) | Task::Read { .. } | Task::ReadDue { .. } | Task::Finish { .. } => {
            panic!("a relay that was created with options must be polled with next_output")
        }
    })
}

impl From<JobResult> for TaskResult {
    fn from(result: JobResult) -> Self {
        let mut change = RowCounts::default();
        let output = match result {
            JobResult::Opened { parked, undelivered, released, page } => {
                let (discarded, erased) = Default::default();
                TaskOutput::Opened { parked, discarded, erased, undelivered, released, page }
            }
            JobResult::Positions(page) => TaskOutput::Positions(page),
            JobResult::Stored { new } => {
                change.quarantined = new.cast_signed();
                TaskOutput::Quarantined { released: Vec::new(), free: Vec::new() }
            }
            JobResult::Released { rows, aggregates }
            | JobResult::Parked { rows, aggregates }
            | JobResult::Discarded { rows, free: aggregates }
            | JobResult::Delivered { rows, free: aggregates } => TaskOutput::Changed { rows, aggregates },
            JobResult::Page { rows, more } => TaskOutput::Page { rows, more },
            JobResult::PutBack => TaskOutput::Done,
            JobResult::Pruned { rows, requests, next } => TaskOutput::Pruned { rows, requests, next },
        };
        Self { output, change, last_decision: 0 }
    }
}
