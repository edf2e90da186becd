//! Loads released quarantine rows, one page at a time, so that they can be published again.
//!
//! If their memory is needed, the rows that the broker rejects are *deferred*: they leave memory, pages skip them, and
//! they take turns as the probe of their route. One full queue therefore does not block other retries.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::time::Duration;

use crate::context::Context;
use crate::message::AggregateHash;
use crate::outbox::Request;
use crate::pgoutput::Position;
use crate::publish::{AckTarget, OutstandingEvent, RetriedRow, Scheduler};
use crate::quarantine::INSPECT_EVERY;
use crate::quarantine::loaded::{Heads, LoadedRows, READ_BYTES, READ_ROWS, unit_of};
use crate::quarantine::row::{StoredRow, Unit};
use crate::quarantine::task::Task;
use crate::quarantine::turns::{Failures, Turns};

/// The rows being retried.
#[derive(Debug, Default)]
pub(crate) struct RetryBatch {
    /// The table may contain released rows that are not loaded.
    more: bool,
    loaded: LoadedRows,
    /// The units that wait in `turns`.
    deferred: Heads,
    /// The units whose deferral has ended.
    returning: Heads,
    turns: Turns,
    next_inspection: Option<Duration>,
    /// Rows that were confirmed and are not yet marked `delivered`.
    delivered: Vec<RetriedRow>,
}

impl RetryBatch {
    /// Notes that the table may contain more released rows.
    pub(crate) fn note_more(&mut self) {
        self.more = true;
    }

    /// Whether a row of the unit is being sent, or its outcome has yet to be recorded.
    pub(crate) fn is_loaded(&self, unit: Unit) -> bool {
        self.loaded.contains(unit)
    }

    /// The task that reads the next page, if there is room for one. It skips the rows that are being sent because they
    /// are `due`, in case an operator has released one of them.
    pub(crate) fn next_page(&mut self, now: Duration, due: impl Iterator<Item = Position>) -> Option<Task> {
        if !self.has_room() {
            return None;
        }
        // Pages are in position order, so deferred units return only after all other rows have been read.
        if !self.more {
            self.end_deferrals(now);
        }
        if !self.more {
            return None;
        }
        let mut busy = Vec::new();
        let mut busy_rows: Vec<_> = due.collect();
        for unit in self.loaded.units().chain(self.deferred.keys().copied()) {
            match unit {
                Unit::Aggregate(key) => busy.push(key),
                Unit::Row(position) => busy_rows.push(position),
            }
        }
        Some(Task::Page { busy, busy_rows, rows: READ_ROWS - self.loaded.rows(), bytes: READ_BYTES })
    }

    fn has_room(&self) -> bool {
        self.loaded.is_within(50)
    }

    /// Lets pages include the deferred units whose turn has come.
    fn end_deferrals(&mut self, now: Duration) {
        // A probe that is not loaded now has no released row left.
        let gone: Vec<_> = self.turns.probes().filter(|unit| !self.loaded.contains(*unit)).collect();
        for unit in gone {
            self.turns.settle(unit);
        }
        self.returning.clear();
        for unit in self.turns.take(now, READ_ROWS / 2) {
            self.returning.extend(self.deferred.remove_entry(&unit));
            self.more = true;
        }
    }

    /// Cancels the units that the broker rejects, if their memory is needed or other units are deferred. Each comes
    /// back through [`Self::evict`].
    pub(crate) fn relieve(&mut self, scheduler: &mut Scheduler, now: Duration) {
        if self.next_inspection.is_some_and(|at| now < at) {
            return;
        }
        let is_needed =
            (self.more && !self.has_room()) || (self.loaded.rows() > 0 && !self.deferred.is_empty());
        self.next_inspection = is_needed.then(|| now + INSPECT_EVERY);
        if is_needed {
            let is_released = |head: &OutstandingEvent| matches!(head.target, AckTarget::QuarantineRow(_));
            let ids: BTreeSet<_> =
                scheduler.rejected().filter(|(_, head)| is_released(head)).map(|(id, _)| id).collect();
            for id in &ids {
                scheduler.set_rejected(*id);
            }
            scheduler.cancel(&ids);
        }
    }

    /// Drops the remaining loaded rows of a cancelled unit, which are still in the table. A rejected unit is deferred.
    pub(crate) fn evict(&mut self, cx: &mut Context, now: Duration, events: &VecDeque<OutstandingEvent>) {
        let (head, rows) = (&events[0], events.iter().filter_map(OutstandingEvent::retried_row));
        let unit = unit_of(&head.retried_row().expect("a released event has a row"));
        self.unload(rows);
        if !head.was_rejected {
            return self.note_more();
        }
        let route = head.message().and_then(|message| self.turns.route_of(message));
        self.turns.reject(unit, route, Failures::of(head), |failures| now + cx.backoff(failures));
        self.deferred.insert(unit, (head.position, head.messages_delivered));
    }

    /// Ends the deferral of the units that a request names, or whose `aggregates` it has changed.
    pub(crate) fn on_request(&mut self, request: &Request, aggregates: &[AggregateHash]) {
        let keys: HashSet<_> = request.aggregates.iter().chain(aggregates).collect();
        let positions: HashSet<_> = request.positions.iter().collect();
        let before = self.deferred.len();
        self.deferred.retain(|unit, (head, _)| {
            !positions.contains(&*head) && !matches!(unit, Unit::Aggregate(key) if keys.contains(key))
        });
        self.turns.retain(|unit| self.deferred.contains_key(unit));
        self.more |= self.deferred.len() < before;
    }

    /// The times at which a probe or an inspection becomes due.
    pub(crate) fn deadlines(&self) -> impl Iterator<Item = Duration> {
        self.turns.deadline().into_iter().chain(self.next_inspection)
    }

    /// Passes a page to the scheduler.
    pub(crate) fn load(&mut self, cx: &Context, scheduler: &mut Scheduler, rows: Vec<StoredRow>, more: bool) {
        self.more = more;
        for (unit, mut events) in self.loaded.events_of(cx, rows, AckTarget::QuarantineRow, &self.returning) {
            if self.returning.remove(&unit).is_some_and(|(head, _)| head == events[0].position) {
                self.turns.on_loaded(unit, &mut events[0]);
            }
            self.loaded.add(unit, &events);
            scheduler.push_sequence(events);
        }
    }

    /// Forgets rows that were marked in the table or whose retry was cancelled.
    pub(crate) fn unload(&mut self, rows: impl IntoIterator<Item = RetriedRow>) {
        for row in rows {
            // Ask for another page only after an aggregate's last row. Until then, the query would scan its remaining rows
            // only to skip them.
            self.more |= self.loaded.remove(&row).is_some() && row.order_key.is_some();
        }
    }

    pub(crate) fn add_delivered(&mut self, rows: Vec<RetriedRow>) {
        for row in &rows {
            self.turns.settle(unit_of(row));
        }
        self.delivered.extend(rows);
    }

    pub(crate) fn take_delivered(&mut self) -> Vec<RetriedRow> {
        std::mem::take(&mut self.delivered)
    }

    pub(crate) fn delivered(&self) -> &[RetriedRow] {
        &self.delivered
    }

    pub(crate) fn has_delivered(&self) -> bool {
        !self.delivered.is_empty()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        // A B-tree is about two thirds full, and each deferred unit also has a place in `turns`.
        self.loaded.bytes()
            + self.deferred.len() * (size_of::<(Unit, Position, u16)>() * 3 / 2 + size_of::<Unit>())
    }
}
