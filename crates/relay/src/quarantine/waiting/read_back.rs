//! Reads waiting rows into the scheduler, and records what became of them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::WaitingRows;
use crate::ack::PendingAck;
use crate::context::Context;
use crate::message::AggregateHash;
use crate::pgoutput::Position;
use crate::publish::{AckTarget, OutstandingEvent, RetriedRow, Scheduler};
use crate::quarantine::loaded::{READ_BYTES, READ_ROWS, unit_of};
use crate::quarantine::row::{FailedRetry, Scope, StoredRow, Unit};
use crate::quarantine::store::EventToStore;
use crate::quarantine::task::{DueRow, Task};
use crate::quarantine::turns::{Failures, Route};

/// The most rows that one unit loads, so that a few slow aggregates leave room for the others.
const UNIT_ROWS: usize = 128;
/// Delivered rows are deleted after this time even if their unit still has others to send.
const FINISH_DELAY: Duration = Duration::from_millis(100);
/// The longest wait for a scheduled row. It bounds the delay after the database's clock jumps forward.
const DUE_WAIT_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct LoadedUnit {
    /// How many of the loaded rows have left the scheduler, so that only their outcome has yet to be recorded.
    finished: usize,
    /// Set if rows were evicted: the route to wait for once the delivered rows are deleted.
    rejected_by: Option<(Route, Failures)>,
}

/// Rows and replayed events whose outcome is not recorded in the database yet.
#[derive(Debug, Default)]
pub(super) struct Finished {
    delivered: Vec<RetriedRow>,
    /// Each failed row. Under [`Scope::Key`], it comes with the rows that were loaded behind it.
    failed: Vec<(FailedRetry, Scope, Vec<RetriedRow>)>,
    replay_acks: Vec<PendingAck>,
}

impl Finished {
    pub(super) fn is_empty(&self) -> bool {
        self.delivered.is_empty() && self.failed.is_empty()
    }
}

impl WaitingRows {
    pub(super) fn next_read(&mut self, now: Duration) -> Option<Task> {
        if !self.loaded.is_within(100) {
            return None;
        }
        let with_cursor = |unit| match unit {
            Unit::Aggregate(key) => (unit, self.spilled.get(&key).map_or_default(|one| one.cursor())),
            Unit::Row(position) => (unit, position),
        };
        let units: Vec<_> = self.turns.take(now, READ_ROWS).into_iter().map(with_cursor).collect();
        let rows = READ_ROWS.checked_div(units.len())?.min(UNIT_ROWS);
        Some(Task::Read { units, rows, bytes: READ_BYTES })
    }

    /// Scheduled rows may use memory beyond that of [`Self::next_read`], so that a backlog does not make them late.
    pub(super) fn next_due_read(&mut self, now: Duration) -> Option<Task> {
        if !self.loaded.is_within(200) || self.next_due.is_none_or(|due| due > now) {
            return None;
        }
        self.next_due = None;
        Some(Task::ReadDue { after: self.last_due, rows: READ_ROWS, bytes: READ_BYTES })
    }

    pub(super) fn wake_for_due_rows(&mut self, now: Duration, wait: Duration) {
        let at = now + wait.min(DUE_WAIT_MAX);
        self.next_due = Some(self.next_due.map_or(at, |due| due.min(at)));
        self.first_due = self.first_due.into_iter().chain(now.checked_add(wait)).min();
    }

    /// Handles the result of a [`Task::Read`] that has read the first `count` of `units`.
    pub(in crate::quarantine) fn on_read(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        now: Duration,
        (units, count): (&[(Unit, Position)], usize),
        rows: Vec<StoredRow>,
    ) {
        let (read, unread) = units.split_at(count);
        unread.iter().rev().for_each(|(unit, _)| self.turns.push_front(*unit));
        let found: BTreeSet<_> = rows.iter().map(StoredRow::unit).collect();
        self.load(cx, scheduler, now, rows);
        // A scheduled row is missing if it was cancelled. Spilled rows are missing if they were erased or deleted.
        for (unit, _) in read.iter().filter(|(unit, _)| !found.contains(unit)) {
            self.turns.settle(*unit);
            self.partly_delivered.remove(unit);
            if let Unit::Aggregate(key) = unit {
                self.spilled.entry(*key).and_modify(|aggregate| aggregate.rows = 0);
                self.forget_if_empty(*key);
                self.survey.count_again();
            }
        }
    }

    /// Handles the result of a [`Task::ReadDue`].
    pub(in crate::quarantine) fn on_due(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        now: Duration,
        (last, wait): (Option<DueRow>, Option<Duration>),
        rows: Vec<StoredRow>,
    ) {
        (self.last_due, self.first_due) = (self.last_due.max(last), None);
        if let Some(wait) = wait {
            self.wake_for_due_rows(now, wait);
        }
        self.load(cx, scheduler, now, rows);
    }

    /// Passes the rows to the scheduler.
    fn load(&mut self, cx: &mut Context, scheduler: &mut Scheduler, now: Duration, rows: Vec<StoredRow>) {
        for (unit, events) in self.loaded.events_of(cx, rows, AckTarget::WaitingRow, &self.partly_delivered) {
            self.load_unit(cx, scheduler, now, unit, events);
        }
    }

    fn load_unit(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        now: Duration,
        unit: Unit,
        mut events: VecDeque<OutstandingEvent>,
    ) {
        let (rows, last) = (events.len(), events[events.len() - 1].position);
        let head = &mut events[0];
        let sendable =
            head.message().filter(|_| head.failure.is_none() && !cx.replays.is_cancelled(head.replay));
        if let Some(route) = sendable.and_then(|message| self.turns.closed_route(unit, message)) {
            return self
                .turns
                .reject(unit, route, Failures::default(), |failures| now + cx.backoff(failures));
        }
        self.turns.on_loaded(unit, head);
        if let Unit::Aggregate(key) = unit
            && let Some(aggregate) = self.spilled.get_mut(&key)
        {
            aggregate.set_cursor(last);
            // Someone may have inserted rows.
            aggregate.rows = aggregate.rows.max(u32::try_from(rows).unwrap_or(u32::MAX));
        }
        self.partly_delivered.remove(&unit);
        self.loaded.add(unit, &events);
        scheduler.push_sequence(events);
    }

    /// Queues a row to be deleted, because it was delivered or its replay was cancelled.
    pub(in crate::quarantine) fn on_delivered(&mut self, now: Duration, row: RetriedRow) {
        self.leave_scheduler(now, unit_of(&row), 1);
        self.finished.delivered.push(row);
    }

    /// The delivered rows that no task has deleted yet.
    pub(in crate::quarantine) fn delivered(&self) -> &[RetriedRow] {
        &self.finished.delivered
    }

    /// Queues the first of `rows` to be parked. Returns the number of rows that are parked behind it.
    pub(in crate::quarantine) fn on_failed(
        &mut self,
        now: Duration,
        (failure, scope): (FailedRetry, Scope),
        rows: Vec<RetriedRow>,
    ) -> usize {
        let unit = unit_of(&rows[0]);
        let aggregate =
            rows[0].order_key.filter(|_| scope == Scope::Key).and_then(|key| self.spilled.get(&key));
        let delivered = self.loaded.unit_mut(unit).1.finished;
        let followers = aggregate.map_or(0, |one| (one.rows as usize).saturating_sub(delivered + 1));
        self.leave_scheduler(now, unit, rows.len());
        self.finished.failed.push((failure, scope, rows));
        followers
    }

    fn leave_scheduler(&mut self, now: Duration, unit: Unit, rows: usize) {
        self.turns.settle(unit);
        let (loaded, LoadedUnit { finished, .. }) = self.loaded.unit_mut(unit);
        *finished += rows;
        let at = if finished == loaded { now } else { now + FINISH_DELAY };
        self.finish_at = Some(self.finish_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Drops the remaining loaded rows of a unit whose first event is rejected. They are still in the table.
    pub(in crate::quarantine) fn evict(
        &mut self,
        cx: &mut Context,
        now: Duration,
        events: &VecDeque<OutstandingEvent>,
    ) {
        let head = &events[0];
        let rows: Vec<_> = events.iter().filter_map(OutstandingEvent::retried_row).collect();
        if let Some(aggregate) = rows[0].order_key.and_then(|key| self.spilled.get_mut(&key)) {
            aggregate.set_cursor(aggregate.cursor().min(head.position));
        }
        if head.messages_delivered > 0 {
            self.partly_delivered.insert(unit_of(&rows[0]), (head.position, head.messages_delivered));
        }
        let route = head.message().and_then(|message| self.turns.route_of(message));
        self.loaded.unit_mut(unit_of(&rows[0])).1.rejected_by = Some((route, Failures::of(head)));
        for row in rows {
            self.unload(cx, now, row);
        }
    }

    /// Reads these aggregates again, because rows of theirs were erased and the first one may now have another route.
    pub(in crate::quarantine) fn on_erased(&mut self, aggregates: &[AggregateHash]) {
        let units: BTreeSet<_> = aggregates.iter().copied().map(Unit::Aggregate).collect();
        self.turns.make_ready(|unit| units.contains(unit));
    }

    /// With `at_once`, the task does not wait for more rows.
    pub(super) fn next_finish(&mut self, cx: &mut Context, now: Duration, at_once: bool) -> Option<Task> {
        let is_due = self.finish_at.is_some_and(|at| at_once || at <= now);
        if !is_due && !cx.replays.has_progress() {
            return None;
        }
        self.finish_at = None;
        let (replays, replay_acks) = cx.replays.take_progress();
        let finished = Finished { replay_acks, ..std::mem::take(&mut self.finished) };
        let delivered = finished.delivered.iter().map(|row| row.position).collect();
        let failed = finished.failed.iter().map(|(row, scope, _)| (row.clone(), *scope));
        let task = Task::Finish { delivered, failed: failed.collect(), replays };
        self.finishing = Some(finished);
        Some(task)
    }

    /// Handles the commit of a [`Task::Finish`]. Returns each aggregate that is now parked with its first position,
    /// and the events that were about to be spilled behind those aggregates.
    pub(in crate::quarantine) fn on_finished(
        &mut self,
        cx: &mut Context,
        now: Duration,
    ) -> (BTreeMap<AggregateHash, Position>, Vec<EventToStore>) {
        let finished = self.finishing.take().expect("the task was running");
        finished.replay_acks.into_iter().for_each(|ack| cx.acks.complete(ack));
        let (mut parked, mut rows) = (BTreeMap::new(), finished.delivered);
        for (failure, scope, loaded) in finished.failed {
            if let Some(key) = loaded[0].order_key.filter(|_| scope == Scope::Key) {
                self.spilled.remove(&key);
                parked.insert(key, failure.position);
            }
            rows.extend(loaded);
        }
        let followers = self.take_unstored(|key| parked.contains_key(&key));
        for row in rows {
            if let Some(aggregate) = row.order_key.and_then(|key| self.spilled.get_mut(&key)) {
                aggregate.rows = aggregate.rows.saturating_sub(1);
            }
            self.loaded.unit_mut(unit_of(&row)).1.finished -= 1;
            self.unload(cx, now, row);
        }
        (parked, followers)
    }

    /// Forgets a loaded row. After the last one of its unit, the unit gets another turn if it has more rows.
    fn unload(&mut self, cx: &mut Context, now: Duration, row: RetriedRow) {
        let unit = unit_of(&row);
        let Some(LoadedUnit { rejected_by, .. }) = self.loaded.remove(&row) else { return };
        if let Some((route, seen)) = rejected_by {
            self.turns.reject(unit, route, seen, |failures| now + cx.backoff(failures));
        } else if let Unit::Aggregate(key) = unit {
            if self.spilled.get(&key).is_some_and(|aggregate| aggregate.rows > 0) {
                self.turns.push(unit);
            }
            self.forget_if_empty(key);
        }
    }
}
