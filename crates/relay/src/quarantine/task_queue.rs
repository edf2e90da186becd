//! Orders the tasks on the quarantine table.
//!
//! One task runs at a time and is repeated until it succeeds. Events and requests are processed in stream
//! order, so a request sees every row quarantined before it. A request that parks or discards rows waits
//! until none of them is in flight.

use std::collections::VecDeque;
use std::collections::hash_map::{Entry, HashMap};
use std::sync::Arc;
use std::time::Duration;

use super::failed::index::{PAGE_POSITIONS, QuarantineIndex};
use super::failed::retry::RetryBatch;
use super::row::FailedRetry;
use super::store::{EventToStore, STORE_BYTES, STORE_ROWS, take_batch};
use super::task::{Arrival, Refresh, Task, TaskId};
use super::waiting::WaitingRows;
use crate::ack::PendingAck;
use crate::message::AggregateHash;
use crate::outbox::{Erasures, OperatorAction, Request};
use crate::pgoutput::Position;
use crate::publish::RetriedRow;

/// The interval between prune tasks. It needs no deadline, because the relay is polled far more often.
const PRUNE_EVERY: Duration = Duration::from_secs(3600);

/// A queued write.
#[derive(Debug)]
pub(super) enum Item {
    /// An event to store.
    Row(Box<EventToStore>),
    /// An operator's request. One from the stream comes with the buffer bytes that it occupies.
    Request(OperatorAction, Request, Option<(PendingAck, usize)>),
    /// A decision whose rows have left memory, with the same accounting as a request.
    Refresh(Refresh, Option<(PendingAck, usize)>),
    /// A failed retry, with the loaded rows that are parked again.
    PutBack(FailedRetry, Vec<RetriedRow>),
    /// A round of `quarantine.auto_retry`.
    AutoRetry,
}

/// What to do when the running task has committed.
#[derive(Debug)]
pub(super) enum OnFinish {
    Nothing,
    CompleteEvents(Vec<EventToStore>),
    CompleteRequest(Option<(PendingAck, usize)>),
    UnloadRows(Vec<RetriedRow>),
}

#[derive(Debug)]
struct RunningTask {
    id: TaskId,
    task: Arc<Task>,
    on_finish: OnFinish,
}

/// Determines which tasks may start.
#[derive(Clone, Copy, Debug)]
pub(super) struct Preconditions {
    /// The relay still reads the stream, so it needs the index.
    pub(super) is_reading: bool,
    /// Released rows could be published now.
    pub(super) can_publish: bool,
    /// No row cancelled after [`TaskQueue::start_cancel`] is still in flight.
    pub(super) cancel_finished: bool,
    /// `None` disables pruning.
    pub(super) retention: Option<Duration>,
}

#[derive(Debug, Default)]
pub(super) struct TaskQueue {
    items: VecDeque<Item>,
    running: Option<RunningTask>,
    /// The number of rows per aggregate that are queued or being stored.
    rows: HashMap<AggregateHash, usize>,
    /// The running task's consecutive failures.
    failures: u32,
    retry_at: Option<Duration>,
    /// [`TaskQueue::start_cancel`] has returned the first item.
    cancel_started: bool,
    prune_due: Duration,
    prune_after: Option<Position>,
    last_id: u64,
    round_robin: u8,
}

impl TaskQueue {
    pub(super) fn push(&mut self, item: Item) {
        if let Item::Row(row) = &item
            && let Some(key) = row.key
        {
            *self.rows.entry(key).or_default() += 1;
        }
        match item {
            // Queued requests must find these rows parked, so this goes first.
            Item::PutBack(..) => {
                self.cancel_started = false;
                self.items.push_front(item);
            }
            Item::Row(_) | Item::AutoRetry | Item::Request(..) | Item::Refresh(..) => {
                self.items.push_back(item);
            }
        }
    }

    /// If the next item parks or discards rows, returns it once so that the caller can cancel their retry.
    pub(super) fn start_cancel(&mut self) -> Option<(OperatorAction, &Request)> {
        let may_start = self.running.is_none() && !self.cancel_started;
        let request = self.items.front().filter(|_| may_start).and_then(cancelling_request)?;
        self.cancel_started = true;
        Some(request)
    }

    /// Marks the queued events that `erasure` selects.
    pub(super) fn erase(&mut self, erasure: &Erasures) {
        for item in &mut self.items {
            if let Item::Row(row) = item {
                row.event.erase(row.aggregate.as_ref(), erasure);
            }
        }
    }

    /// Drops all tasks for a new session. The result of the running task will be ignored.
    pub(super) fn reset(&mut self) {
        *self = Self { last_id: self.last_id, ..Self::default() };
    }

    /// Returns the next task, or the failed one again once its backoff has expired.
    pub(super) fn poll(
        &mut self,
        now: Duration,
        index: &QuarantineIndex,
        loaders: (&mut RetryBatch, &mut WaitingRows),
        preconditions: Preconditions,
        other: impl FnMut(&mut WaitingRows) -> Option<Task>,
    ) -> Option<(TaskId, Arc<Task>)> {
        if let Some(running) = &mut self.running {
            if self.retry_at.is_none_or(|retry_at| retry_at > now) {
                return None;
            }
            self.retry_at = None;
            self.last_id += 1;
            running.id = TaskId(self.last_id);
            return Some((running.id, Arc::clone(&running.task)));
        }
        let (task, on_finish) = self.next(now, index, loaders, preconditions, other)?;
        self.last_id += 1;
        let (id, task) = (TaskId(self.last_id), Arc::new(task));
        self.running = Some(RunningTask { id, task: Arc::clone(&task), on_finish });
        Some((id, task))
    }

    fn next(
        &mut self,
        now: Duration,
        index: &QuarantineIndex,
        (retries, waiting): (&mut RetryBatch, &mut WaitingRows),
        preconditions: Preconditions,
        mut other: impl FnMut(&mut WaitingRows) -> Option<Task>,
    ) -> Option<(Task, OnFinish)> {
        let read = |task| (task, OnFinish::Nothing);
        let Preconditions { is_reading, can_publish, cancel_finished, retention } = preconditions;
        if !index.is_loaded() {
            return is_reading.then_some(read(Task::Open { positions: PAGE_POSITIONS }));
        }
        if let Some(after) = index.next_page_start().filter(|_| is_reading) {
            return Some(read(Task::Positions { after, positions: PAGE_POSITIONS }));
        }
        let front_cancels = self.items.front().and_then(cancelling_request).is_some();
        // Rotate among reading released rows (0), marking delivered rows (1), waiting rows (2) and queued
        // writes (3), so that a steady stream of new rows does not starve the retries.
        for _ in 0..4 {
            self.round_robin = (self.round_robin + 1) % 4;
            let next = match self.round_robin {
                0 if can_publish && !front_cancels => {
                    retries.next_page(now, waiting.loaded_independent_rows()).map(read)
                }
                0 => None,
                1 => record_delivered(retries.take_delivered()),
                2 => other(waiting).map(read),
                _ if front_cancels && !(self.cancel_started && cancel_finished) => None,
                _ => self.next_item(index, retries),
            };
            if next.is_some() {
                return next;
            }
        }
        let keep = retention.filter(|_| is_reading && self.items.is_empty() && self.prune_due <= now)?;
        Some(read(Task::Prune { after: self.prune_after, keep }))
    }

    fn next_item(&mut self, index: &QuarantineIndex, retries: &mut RetryBatch) -> Option<(Task, OnFinish)> {
        let changes_state =
            matches!(self.items.front()?, Item::AutoRetry | Item::PutBack(..) | Item::Request(..));
        // Mark confirmed rows first, so that they are not parked or discarded with the rest.
        if changes_state && let Some(first) = record_delivered(retries.take_delivered()) {
            return Some(first);
        }
        self.cancel_started = false;
        match self.items.pop_front()? {
            first @ Item::Row(_) => {
                self.items.push_front(first);
                Some(self.store(index))
            }
            Item::Request(action, request, streamed) => {
                let arrival = if streamed.is_some() { Arrival::Stream } else { Arrival::Early };
                Some((Task::Request { action, request, arrival }, OnFinish::CompleteRequest(streamed)))
            }
            Item::Refresh(refresh, streamed) => {
                Some((Task::Refresh(refresh), OnFinish::CompleteRequest(streamed)))
            }
            Item::AutoRetry => Some((Task::AutoRetry, OnFinish::Nothing)),
            Item::PutBack(row, rows) => Some((Task::PutBack(row), OnFinish::UnloadRows(rows))),
        }
    }

    /// Stores the events at the front of the queue.
    fn store(&mut self, index: &QuarantineIndex) -> (Task, OnFinish) {
        let mut events = take_batch(STORE_ROWS, STORE_BYTES, || match self.items.pop_front()? {
            Item::Row(event) => Some(*event),
            other => {
                self.items.push_front(other);
                None
            }
        });
        let row =
            |event: &mut EventToStore| event.take_row(event.key.is_some_and(|key| index.is_releasing(key)));
        (Task::Store(events.iter_mut().map(row).collect()), OnFinish::CompleteEvents(events))
    }

    /// Removes the running task after it has committed. Returns `None` if `id` is stale.
    pub(super) fn finish(&mut self, id: TaskId) -> Option<(Arc<Task>, OnFinish)> {
        let running = self.running.take_if(|running| running.id == id && self.retry_at.is_none())?;
        self.failures = 0;
        if let OnFinish::CompleteEvents(rows) = &running.on_finish {
            for key in rows.iter().filter_map(|row| row.key) {
                if let Entry::Occupied(mut count) = self.rows.entry(key) {
                    *count.get_mut() -= 1;
                    if *count.get() == 0 {
                        count.remove();
                    }
                }
            }
        }
        Some((running.task, running.on_finish))
    }

    /// Schedules the running task to be repeated. `next_attempt` computes the time from the number of
    /// failures.
    pub(super) fn failed(&mut self, now: Duration, id: TaskId, next_attempt: impl FnOnce(u32) -> Duration) {
        let is_prune =
            |running: &mut RunningTask| running.id == id && matches!(*running.task, Task::Prune { .. });
        if self.running.take_if(is_prune).is_some() {
            // Nothing waits for a prune task, so it is simply postponed.
            self.pruned(now, None);
        } else if self.running.as_ref().is_some_and(|running| running.id == id) && self.retry_at.is_none() {
            self.failures = self.failures.saturating_add(1);
            self.retry_at = Some(next_attempt(self.failures));
        }
    }

    /// Continues pruning after `next`, or schedules the next run if the scan is finished.
    pub(super) fn pruned(&mut self, now: Duration, next: Option<Position>) {
        self.prune_after = next;
        if next.is_none() {
            self.prune_due = now + PRUNE_EVERY;
        }
    }

    /// Whether a task is running or waits to be repeated.
    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Whether the last attempt has failed.
    pub(super) fn is_failing(&self) -> bool {
        self.failures > 0
    }

    /// Whether any write other than pruning is queued or running.
    pub(super) fn has_pending(&self) -> bool {
        let is_write = |running: &RunningTask| !matches!(running.on_finish, OnFinish::Nothing);
        self.running.as_ref().is_some_and(is_write) || !self.items.is_empty()
    }

    /// Whether an event of the aggregate waits to be stored.
    pub(super) fn is_storing(&self, key: AggregateHash) -> bool {
        self.rows.contains_key(&key)
    }

    /// When the failed task is repeated.
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.retry_at
    }
}

/// Returns the item's request if it parks or discards rows, which may be in flight.
fn cancelling_request(item: &Item) -> Option<(OperatorAction, &Request)> {
    match item {
        Item::Request(action, request, _) if *action != OperatorAction::Retry => Some((*action, request)),
        Item::Request(..) | Item::Refresh(..) | Item::Row(_) | Item::AutoRetry | Item::PutBack(..) => None,
    }
}

fn record_delivered(rows: Vec<RetriedRow>) -> Option<(Task, OnFinish)> {
    let positions: Vec<_> = rows.iter().map(|row| row.position).collect();
    (!rows.is_empty()).then_some((Task::Delivered(positions), OnFinish::UnloadRows(rows)))
}
