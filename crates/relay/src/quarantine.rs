//! Stores undeliverable events and retries them when an operator asks.
//!
//! The state machine does not access the quarantine table itself. It issues a [`Job`], and the caller runs it and
//! returns a [`JobResult`]. A row is `parked` until an operator retries it, `released` while it is being retried,
//! and finally `delivered` or `discarded`.

mod auto_retry;
mod cancel_retry;
mod index;
mod job;
mod job_queue;
mod job_result;
mod retry;
mod undeliverable;

use std::sync::Arc;
use std::time::Duration;

use crate::ack::PendingAck;
use crate::context::Context;
use crate::outbox::{Command, OperatorAction};
use crate::publish::{RetriedRow, Scheduler};

use auto_retry::AutoRetry;
use index::QuarantineIndex;
use job_queue::{Item, JobQueue, Preconditions};
use retry::RetryBatch;

pub use crate::message::{AggregateHash, StoredMessage};
pub use crate::outbox::Request;
pub use job::{FailedRetry, Job, JobId, JobResult, NewRow, ParkedAggregate, PositionPage, RowToRetry, Scope};

#[expect(deprecated, reason = "re-exports the deprecated names")]
pub use crate::compat::{Done, Draft, Parking, PutBack, Released, Work};
// The deprecated names of tuple structs are re-exports, because a type alias is not a constructor.
pub use {AggregateHash as ParkedKey, JobId as WorkId};

/// The quarantine's state for one replication session.
#[derive(Debug, Default)]
pub(crate) struct Quarantine {
    index: QuarantineIndex,
    retries: RetryBatch,
    jobs: JobQueue,
    auto_retry: AutoRetry,
}

/// The quarantine's part of a status snapshot.
pub(crate) struct QuarantineStats {
    /// The index is not loaded yet, or jobs are failing.
    pub(crate) is_unavailable: bool,
    pub(crate) undelivered_rows: u64,
    pub(crate) parked_aggregates: usize,
    pub(crate) memory_bytes: usize,
}

impl Quarantine {
    /// Starts a session. The index is loaded again, because another relay may have changed the table.
    pub(crate) fn reset(&mut self) {
        self.index = QuarantineIndex::default();
        self.retries = RetryBatch::default();
        self.jobs.reset();
        self.auto_retry.reset();
    }

    pub(crate) fn set_auto_retry(&mut self, enabled: bool) {
        self.auto_retry.enabled = enabled;
    }

    /// Queues an operator's request. `ack` completes when the request has been executed.
    pub(crate) fn submit(&mut self, cx: &mut Context, command: Command, ack: PendingAck) {
        let Command { verb, request, .. } = command;
        let bytes = size_of::<Item>() + size_of_val(&*request.aggregates) + size_of_val(&*request.positions);
        cx.buffer.add(bytes);
        let job = match verb {
            OperatorAction::Retry => Job::Release(request),
            OperatorAction::Discard => Job::Discard(request),
            OperatorAction::Park => Job::Park(request),
        };
        self.jobs.push(Item::Request(job, ack, bytes));
    }

    /// Queues retried rows to be marked `delivered`.
    pub(crate) fn on_rows_delivered(&mut self, rows: Vec<RetriedRow>) {
        self.retries.add_delivered(rows);
    }

    /// Returns the next job to run, unless one is running.
    pub(crate) fn next_job(
        &mut self,
        cx: &Context,
        scheduler: &mut Scheduler,
        now: Duration,
        draining: bool,
    ) -> Option<(JobId, Arc<Job>)> {
        self.cancel_retries(scheduler);
        let preconditions = Preconditions {
            is_reading: !draining,
            can_publish: !draining && scheduler.is_broker_ready(),
            cancel_finished: !scheduler.is_cancelling(),
            retention: cx.settings.retention,
        };
        if preconditions.can_publish && self.index.undelivered > 0 && self.auto_retry.start(now) {
            self.jobs.push(Item::AutoRetry);
        }
        self.jobs.poll(now, &self.index, &mut self.retries, preconditions)
    }

    /// Whether enough of the index is loaded to call [`Self::intercept`].
    pub(crate) fn covers_next_event(&self) -> bool {
        self.index.covers_next_event()
    }

    pub(crate) fn has_pending_writes(&self) -> bool {
        self.jobs.has_pending() || self.retries.has_delivered()
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.jobs.deadline()
    }

    pub(crate) fn stats(&self) -> QuarantineStats {
        QuarantineStats {
            is_unavailable: !self.index.is_loaded() || self.jobs.is_failing(),
            undelivered_rows: self.index.undelivered,
            parked_aggregates: self.index.len(),
            memory_bytes: self.retries.memory_bytes() + self.index.memory_bytes(),
        }
    }
}
