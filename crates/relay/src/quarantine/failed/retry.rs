//! Loads released quarantine rows, one page at a time, so that they can be published again.
//!
//! An aggregate's rows are read only while none of them is loaded, which keeps them in order. Loaded rows have
//! their own memory limit, so a retry makes progress even when the stream's buffer is full.
//!
//! If that memory is needed, the rows that the broker rejects are *deferred*: they leave memory, pages skip them, and
//! they take turns as the probe of their route. One full queue therefore does not block other retries.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::time::Duration;

use crate::context::Context;
use crate::mapping::UnmappableRow;
use crate::message::{AggregateHash, Reason, StoredMessage};
use crate::outbox::Request;
use crate::pgoutput::Position;
use crate::publish::{AckTarget, OutstandingEvent, RetriedRow, Scheduler};
use crate::quarantine::INSPECT_EVERY;
use crate::quarantine::row::{RowToRetry, Scope};
use crate::quarantine::task::{Task, Unit};
use crate::quarantine::turns::{Failures, Turns, unit_of};

/// A page ends at this many rows, or once its bodies reach this many bytes.
const PAGE_ROWS: usize = 512;
const PAGE_BYTES: usize = 1 << 20;

const NO_BODY: &str =
    "the message of an extra route was too large or unreadable and was not stored: replay the event";

/// The rows being retried. A row counts as loaded until its new state has been written to the table.
#[derive(Debug, Default)]
pub(crate) struct RetryBatch {
    /// The table may contain released rows that are not loaded.
    more: bool,
    /// The number of loaded rows of each unit.
    units: BTreeMap<Unit, usize>,
    /// The units that wait in `turns`, each with its first row and the number of that row's delivered messages.
    deferred: BTreeMap<Unit, (Position, u16)>,
    /// The same for the units whose deferral has ended.
    returning: BTreeMap<Unit, (Position, u16)>,
    turns: Turns,
    next_inspection: Option<Duration>,
    loaded: usize,
    bytes: usize,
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
        self.units.contains_key(&unit)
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
        for unit in self.units.keys().chain(self.deferred.keys()) {
            match *unit {
                Unit::Aggregate(key) => busy.push(key),
                Unit::Row(position) => busy_rows.push(position),
            }
        }
        Some(Task::Page { busy, busy_rows, rows: PAGE_ROWS - self.loaded, bytes: PAGE_BYTES })
    }

    fn has_room(&self) -> bool {
        self.loaded <= PAGE_ROWS / 2 && self.bytes <= PAGE_BYTES / 2
    }

    /// Lets pages include the deferred units whose turn has come.
    fn end_deferrals(&mut self, now: Duration) {
        // A probe that is not loaded now has no released row left.
        let gone: Vec<_> = self.turns.probes().filter(|unit| !self.units.contains_key(unit)).collect();
        for unit in gone {
            self.turns.settle(unit);
        }
        self.returning.clear();
        for unit in self.turns.take(now, PAGE_ROWS / 2) {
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
        let is_needed = (self.more && !self.has_room()) || (self.loaded > 0 && !self.deferred.is_empty());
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

    /// Turns a page into events, grouped into sequences that must each be published in order.
    pub(crate) fn load(
        &mut self,
        rows: Vec<RowToRetry>,
        more: bool,
        message_bytes_max: usize,
    ) -> Vec<VecDeque<OutstandingEvent>> {
        self.more = more;
        let mut groups: Vec<(_, VecDeque<_>)> = Vec::new();
        for row in rows {
            let key = row.aggregate.filter(|_| row.scope == Scope::Key);
            let unit = key.map_or(Unit::Row(row.position), Unit::Aggregate);
            let mut event = to_event(row, AckTarget::QuarantineRow(key), message_bytes_max);
            if let Some((_, messages)) =
                self.returning.remove(&unit).filter(|(row, _)| *row == event.position)
            {
                event = event.skip_delivered(messages);
                self.turns.on_loaded(unit, &mut event);
            }
            *self.units.entry(unit).or_default() += 1;
            self.loaded += 1;
            self.bytes += event.bytes;
            match groups.iter_mut().find(|(other, _)| key.is_some() && *other == key) {
                Some((_, events)) => events.push_back(event),
                None => groups.push((key, [event].into())),
            }
        }
        groups.into_iter().map(|(_, events)| events).collect()
    }

    /// Forgets rows that were marked in the table or whose retry was cancelled.
    pub(crate) fn unload(&mut self, rows: impl IntoIterator<Item = RetriedRow>) {
        for row in rows {
            self.loaded -= 1;
            self.bytes -= row.bytes;
            let count = self.units.get_mut(&unit_of(&row)).expect("the unit of a loaded row is loaded");
            *count -= 1;
            if *count == 0 {
                self.units.remove(&unit_of(&row));
                // Ask for another page only now. While any row of the aggregate is loaded, the query would scan its
                // remaining rows only to skip them.
                self.more |= row.order_key.is_some();
            }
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
        self.bytes + self.deferred.len() * (size_of::<(Unit, Position, u16)>() * 3 / 2 + size_of::<Unit>())
    }
}

/// Rebuilds an event from its row. If the stored message is still invalid, the event starts out as failed.
pub(crate) fn to_event(row: RowToRetry, target: AckTarget, message_bytes_max: usize) -> OutstandingEvent {
    let RowToRetry { position, committed_us, draft: mut stored, fault, .. } = row;
    let complete = |stored: StoredMessage| {
        let message = stored.complete(position, message_bytes_max);
        message.map_err(|(reason, detail)| UnmappableRow::new(reason, detail))
    };
    let more = std::mem::take(&mut stored.further).into_iter().rev().map(|stored| match stored.body {
        None => Err(UnmappableRow::new(Reason::MessageTooLarge, NO_BODY.to_owned())),
        Some(_) => complete(stored),
    });
    let first = match fault {
        Some(detail) => Err(UnmappableRow::new(Reason::BadHeader, detail)),
        None => complete(stored),
    };
    OutstandingEvent::new(position, first, more.collect(), target, committed_us)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pgoutput::Lsn;

    #[test]
    fn the_next_page_is_read_once_an_aggregate_has_no_loaded_rows() {
        let row = |lsn| RowToRetry {
            position: Position { commit_lsn: Lsn(lsn), index: 0 },
            scope: Scope::Key,
            aggregate: Some(AggregateHash([7; 16])),
            committed_us: 0,
            draft: StoredMessage::default(),
            fault: None,
        };
        let mut batch = RetryBatch::default();
        batch.note_more();
        assert!(batch.next_page(Duration::ZERO, std::iter::empty()).is_some());
        let events = batch.load(vec![row(1), row(2)], false, usize::MAX).remove(0);
        batch.unload(events[0].retried_row());
        assert!(batch.next_page(Duration::ZERO, std::iter::empty()).is_none(), "one row is still loaded");
        batch.unload(events[1].retried_row());
        assert!(batch.next_page(Duration::ZERO, std::iter::empty()).is_some());
    }
}
