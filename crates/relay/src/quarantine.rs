//! Stores undeliverable events and retries them when an operator asks. Spilled and scheduled events wait in the same
//! table.
//!
//! The state machine does not access the table itself. It issues a [`Task`], and the caller runs it and returns the
//! result. `store` turns events into rows, and `loaded` turns rows back into events. `failed` decides when to do so for the
//! events that cannot be delivered, and `waiting` for the spilled and scheduled ones. `decisions` follows the changes that
//! operators make to the table. `unapplied` executes the requests that earlier releases have left.

mod decisions;
mod failed;
mod loaded;
mod row;
mod store;
pub mod task;
mod task_queue;
mod task_result;
mod turns;
mod unapplied;
pub(crate) mod waiting;

use std::sync::Arc;
use std::time::Duration;

use crate::context::Context;
use crate::publish::{AckTarget, RetriedRow, Scheduler};

use decisions::Decisions;
use failed::auto_retry::AutoRetry;
use failed::index::QuarantineIndex;
use failed::recount::Recount;
use failed::retry::RetryBatch;
use task::Task;
use task_queue::{Item, Preconditions, TaskQueue};
use waiting::{WaitingRows, WaitingStats};

pub use crate::message::{
    AggregateHash, OversizedRow, OversizedTarget, OversizedText, OversizedValue, StoredMessage,
};
pub use crate::outbox::Request;
pub use row::{FailedRetry, NewRow, ParkedAggregate, PositionPage, RowCause, Scope, StoredRow, Unit};
pub use task::TaskId;

/// The interval between searches for aggregates that should leave memory. Each visits every aggregate.
const INSPECT_EVERY: Duration = Duration::from_millis(20);

/// The quarantine's state for one replication session.
#[derive(Debug, Default)]
pub(crate) struct Quarantine {
    index: QuarantineIndex,
    retries: RetryBatch,
    tasks: TaskQueue,
    pub auto_retry: AutoRetry,
    recount: Recount,
    waiting: WaitingRows,
    decisions: Decisions,
}

/// The space that a request from the stream takes in the buffer.
fn buffer_bytes(request: &Request) -> usize {
    size_of::<Item>() + size_of_val(&*request.aggregates) + size_of_val(&*request.positions)
}

/// The quarantine's part of a status snapshot.
pub(crate) struct QuarantineStats {
    /// The index is not loaded yet, or tasks are failing.
    pub(crate) is_unavailable: bool,
    pub(crate) undelivered_rows: u64,
    pub(crate) parked_aggregates: usize,
    pub(crate) memory_bytes: usize,
}

impl Quarantine {
    pub(crate) fn new(spill_bytes: u64) -> Self {
        Self { waiting: WaitingRows::new(spill_bytes), ..Self::default() }
    }

    /// Starts a session. The index is loaded again, because another relay may have changed the table.
    pub(crate) fn reset(&mut self) {
        self.index = QuarantineIndex::default();
        self.retries = RetryBatch::default();
        self.tasks.reset();
        self.auto_retry = AutoRetry::default();
        self.waiting.reset();
        self.decisions = Decisions::default();
    }

    /// Notes that the stream had a request that starts or cancels replays.
    pub(crate) fn on_replay_control(&mut self) {
        self.waiting.on_replay_control();
    }

    /// Reads the cancellations of replays from their table, even while nothing else may be read.
    pub(crate) fn look_for_cancellations(&mut self) {
        self.waiting.look_for_cancellations();
    }

    /// Notes that the relay is sending events while the stream is late or has ended.
    pub(crate) fn on_behind(&mut self) {
        self.waiting.on_behind();
    }

    /// Notes that reading is paused because the buffer is full.
    pub(crate) fn on_paused(&mut self, now: Duration) {
        self.waiting.on_paused(now);
    }

    /// Queues delivered rows to be marked `delivered`, or to be deleted if they were only waiting.
    pub(crate) fn on_rows_delivered(&mut self, now: Duration, mut rows: Vec<RetriedRow>) {
        for row in rows.extract_if(.., |row| row.is_waiting) {
            self.waiting.on_delivered(now, row);
        }
        self.retries.add_delivered(rows);
    }

    /// Takes aggregates out of the scheduler: those that an operator has stopped, those that are spilled, and
    /// rows that the broker rejects.
    pub(crate) fn withdraw(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        now: Duration,
        may_spill: bool,
    ) {
        self.collect_cancelled(cx, scheduler, now);
        self.withdraw_decided_rows(scheduler);
        self.collect_cancelled(cx, scheduler, now);
        self.cancel_retries(scheduler);
        self.collect_cancelled(cx, scheduler, now);
        self.retries.relieve(scheduler, now);
        self.waiting.relieve(cx, scheduler, &self.index, now, may_spill);
        self.collect_cancelled(cx, scheduler, now);
    }

    fn collect_cancelled(&mut self, cx: &mut Context, scheduler: &mut Scheduler, now: Duration) {
        while let Some((key, events)) = scheduler.next_cancelled() {
            match (key, &events[0].target) {
                (Some(key), _) => self.waiting.spill(&key, events),
                (None, AckTarget::WaitingRow(_)) => {
                    self.waiting.evict(cx, now, &events);
                    self.look_for_released_rows();
                }
                (None, _) => self.retries.evict(cx, now, &events),
            }
        }
    }

    /// Pages skip a scheduled row while it is loaded, although an operator may have released it. Call this when such a row
    /// has left memory undelivered, and when the number of quarantined rows has been corrected.
    fn look_for_released_rows(&mut self) {
        if self.index.undelivered > 0 {
            self.retries.note_more();
        }
    }

    /// Lets the new events of an aggregate without undelivered rows be published again. It stays parked while one of its
    /// events waits to be stored or a discarded one may be at the broker, so that later events cannot overtake those. It
    /// also stays parked while the stream may have followers that were discarded with it.
    fn unpark(&mut self, key: AggregateHash) {
        if !self.tasks.is_storing(key)
            && !self.retries.is_loaded(Unit::Aggregate(key))
            && !self.decisions.has_unread_followers(key)
        {
            self.index.unpark(key);
        }
    }

    /// Returns the next task to run, unless one is running.
    pub(crate) fn next_task(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        now: Duration,
        draining: bool,
    ) -> Option<(TaskId, Arc<Task>)> {
        let preconditions = Preconditions {
            is_reading: !draining,
            can_publish: !draining && scheduler.is_broker_ready(),
            cancel_finished: !scheduler.is_cancelling(),
            retention: cx.settings.retention,
        };
        let has_rows_to_retry = cx.settings.auto_retry && self.index.undelivered > 0;
        if preconditions.can_publish && has_rows_to_retry && self.auto_retry.start(now) {
            self.tasks.push(Item::AutoRetry);
        }
        self.queue_refreshes(scheduler);
        let (undelivered, decisions) = (self.index.undelivered, &self.decisions);
        self.waiting.watch_decisions(undelivered > 0, decisions.unread_after());
        let other = |waiting: &mut WaitingRows| {
            let task = waiting.next_task(cx, now, preconditions.is_reading, preconditions.can_publish);
            task.or_else(|| {
                self.recount.next_task(now, undelivered, decisions.settled()?).filter(|_| !draining)
            })
        };
        self.tasks.poll(now, &self.index, (&mut self.retries, &mut self.waiting), preconditions, other)
    }

    /// Whether enough of the index is loaded to call [`Self::intercept`].
    pub(crate) fn covers_next_event(&self) -> bool {
        self.index.covers_next_event() && self.waiting.is_loaded()
    }

    pub(crate) fn has_pending_writes(&self) -> bool {
        self.tasks.has_pending()
            || self.decisions.has_pending()
            || self.retries.has_delivered()
            || self.waiting.has_pending_writes()
    }

    /// Whether nothing has to be written, and no task is running that could load rows.
    pub(crate) fn is_idle(&self) -> bool {
        !self.tasks.is_running() && !self.has_pending_writes()
    }

    /// The next deadline after `polled_at`. An earlier one is waiting for the running task or for the broker.
    pub(crate) fn deadline(&self, polled_at: Duration) -> Option<Duration> {
        self.waiting
            .deadlines()
            .chain(self.retries.deadlines())
            .filter(|at| *at > polled_at)
            .chain(self.tasks.deadline())
            .min()
    }

    pub(crate) fn waiting(&self) -> WaitingStats {
        self.waiting.stats()
    }

    pub(crate) fn stats(&self) -> QuarantineStats {
        QuarantineStats {
            is_unavailable: !self.index.is_loaded() || !self.waiting.is_loaded() || self.tasks.is_failing(),
            undelivered_rows: self.index.undelivered,
            parked_aggregates: self.index.len(),
            memory_bytes: self.retries.memory_bytes()
                + self.index.memory_bytes()
                + self.waiting.memory_bytes(),
        }
    }
}
