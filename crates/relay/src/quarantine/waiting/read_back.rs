//! Reads waiting rows into the scheduler, and records what became of them.
//!
//! A unit is read only while none of its rows is loaded, which keeps them in order. A row counts as loaded until its
//! new state is committed, or until it is evicted because the broker rejects its unit.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::WaitingRows;
use super::store::EventToStore;
use crate::ack::PendingAck;
use crate::context::Context;
use crate::message::AggregateHash;
use crate::pgoutput::Position;
use crate::publish::{AckTarget, DeliveryFailure, OutstandingEvent, RetriedRow, Scheduler};
use crate::quarantine::failed::retry::to_event;
use crate::quarantine::row::{FailedRetry, Scope};
use crate::quarantine::task::{DueRow, RowCause, Task, Unit, WaitingRow};
use crate::quarantine::turns::{Failures, Route, unit_of};

/// A read returns at most this many rows, or stops once their bodies take this many bytes. Another read starts only
/// while no more than that is loaded. Loaded rows are older than live events and are therefore sent first, so larger
/// values would delay live events.
const READ_ROWS: usize = 512;
const READ_BYTES: usize = 1 << 20;
/// The most rows that one unit loads, so that a few slow aggregates leave room for the others.
const UNIT_ROWS: usize = 128;
/// Delivered rows are deleted after this time even if their unit still has others to send.
const FINISH_DELAY: Duration = Duration::from_millis(100);
/// The longest wait for a scheduled row. It bounds the delay after the database's clock jumps forward.
const DUE_WAIT_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct LoadedUnit {
    rows: usize,
    /// How many of the rows are still in the scheduler.
    unsent: usize,
    /// Set if rows were evicted: the route to wait for once the delivered rows are deleted.
    rejected_by: Option<(Route, Failures)>,
}

/// Rows and replayed events whose outcome is not recorded in the database yet.
#[derive(Debug, Default)]
pub(super) struct Finished {
    delivered: Vec<RetriedRow>,
    /// Each failed row. Under [`Scope::Key`], it comes with the rows that were loaded behind it.
    failed: Vec<(FailedRetry, RowCause, Scope, Vec<RetriedRow>)>,
    replay_acks: Vec<PendingAck>,
}

impl Finished {
    pub(super) fn is_empty(&self) -> bool {
        self.delivered.is_empty() && self.failed.is_empty()
    }
}

impl WaitingRows {
    pub(super) fn next_read(&mut self, now: Duration) -> Option<Task> {
        if self.loaded_rows > READ_ROWS || self.loaded_bytes > READ_BYTES {
            return None;
        }
        let with_cursor = |unit| match unit {
            Unit::Aggregate(key) => {
                (unit, self.spilled.get(&key).map(|one| one.cursor()).unwrap_or_default())
            }
            Unit::Row(position) => (unit, position),
        };
        let units: Vec<_> = self.turns.take(now, READ_ROWS).into_iter().map(with_cursor).collect();
        let rows = READ_ROWS.checked_div(units.len())?.min(UNIT_ROWS);
        Some(Task::Read { units, rows, bytes: READ_BYTES })
    }

    /// Scheduled rows may use memory beyond that of [`Self::next_read`], so that a backlog does not make them late.
    pub(super) fn next_due_read(&mut self, now: Duration) -> Option<Task> {
        if self.loaded_rows > 2 * READ_ROWS || self.loaded_bytes > 2 * READ_BYTES {
            return None;
        }
        if self.next_due.is_none_or(|due| due > now) {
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
        rows: Vec<WaitingRow>,
    ) {
        let (read, unread) = units.split_at(count);
        unread.iter().rev().for_each(|(unit, _)| self.turns.push_front(*unit));
        let found = self.load(cx, scheduler, now, rows);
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
        rows: Vec<WaitingRow>,
    ) {
        (self.last_due, self.first_due) = (self.last_due.max(last), None);
        if let Some(wait) = wait {
            self.wake_for_due_rows(now, wait);
        }
        self.load(cx, scheduler, now, rows);
    }

    /// Passes the rows to the scheduler, and returns their units.
    fn load(
        &mut self,
        cx: &mut Context,
        scheduler: &mut Scheduler,
        now: Duration,
        rows: Vec<WaitingRow>,
    ) -> BTreeSet<Unit> {
        let mut units = BTreeMap::<Unit, VecDeque<OutstandingEvent>>::new();
        for WaitingRow { row, failure, replay, is_redirected } in rows {
            let key = row.aggregate.filter(|_| row.scope == Scope::Key);
            let unit = key.map_or(Unit::Row(row.position), Unit::Aggregate);
            let mut event = to_event(row, AckTarget::WaitingRow(key), cx.settings.mapping.message_bytes_max);
            (event.replay, event.is_redirected) = (replay, is_redirected);
            if let Some((reason, detail)) = failure {
                event.failure = Some(Box::new(DeliveryFailure::of_message(reason, detail)));
            }
            if let Some(&(_, messages)) =
                self.partly_delivered.get(&unit).filter(|(row, _)| *row == event.position)
            {
                event = event.skip_delivered(messages);
            }
            units.entry(unit).or_default().push_back(event);
        }
        let found = units.keys().copied().collect();
        for (unit, events) in units {
            // A scheduled row is read twice if the database's clock has gone back.
            if !self.loaded.contains_key(&unit) {
                self.load_unit(cx, scheduler, now, unit, events);
            }
        }
        found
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
        self.loaded.insert(unit, LoadedUnit { rows, unsent: rows, rejected_by: None });
        self.loaded_rows += rows;
        self.loaded_bytes += events.iter().map(|event| event.bytes).sum::<usize>();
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
        (failure, cause, scope): (FailedRetry, RowCause, Scope),
        rows: Vec<RetriedRow>,
    ) -> usize {
        let unit = unit_of(&rows[0]);
        let aggregate =
            rows[0].order_key.filter(|_| scope == Scope::Key).and_then(|key| self.spilled.get(&key));
        let delivered = self.loaded.get(&unit).map_or(0, |loaded| loaded.rows - loaded.unsent);
        let followers = aggregate.map_or(0, |one| (one.rows as usize).saturating_sub(delivered + 1));
        self.leave_scheduler(now, unit, rows.len());
        self.finished.failed.push((failure, cause, scope, rows));
        followers
    }

    fn leave_scheduler(&mut self, now: Duration, unit: Unit, rows: usize) {
        self.turns.settle(unit);
        let loaded = self.loaded.get_mut(&unit).expect("the unit of a row in the scheduler is loaded");
        loaded.unsent -= rows;
        let at = if loaded.unsent == 0 { now } else { now + FINISH_DELAY };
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
        let loaded = self.loaded.get_mut(&unit_of(&rows[0])).expect("the unit of an evicted row is loaded");
        loaded.unsent -= rows.len();
        loaded.rejected_by = Some((route, Failures::of(head)));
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
        let failed = finished.failed.iter().map(|(row, cause, scope, _)| (row.clone(), *cause, *scope));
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
        for (failure, _, scope, loaded) in finished.failed {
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
            self.unload(cx, now, row);
        }
        (parked, followers)
    }

    /// Forgets a loaded row. After the last one of its unit, the unit gets another turn if it has more rows.
    fn unload(&mut self, cx: &mut Context, now: Duration, row: RetriedRow) {
        self.loaded_rows -= 1;
        self.loaded_bytes -= row.bytes;
        let unit = unit_of(&row);
        let loaded = self.loaded.get_mut(&unit).expect("the unit of a loaded row is loaded");
        loaded.rows -= 1;
        if loaded.rows > 0 {
            return;
        }
        if let Some((route, seen)) = self.loaded.remove(&unit).and_then(|loaded| loaded.rejected_by) {
            self.turns.reject(unit, route, seen, |failures| now + cx.backoff(failures));
        } else if let Unit::Aggregate(key) = unit {
            if self.spilled.get(&key).is_some_and(|aggregate| aggregate.rows > 0) {
                self.turns.push(unit);
            }
            self.forget_if_empty(key);
        }
    }
}
