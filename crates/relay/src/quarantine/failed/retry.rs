//! Loads released quarantine rows, one page at a time, so that they can be published again.
//!
//! An aggregate's rows are read only while none of them is loaded, which keeps them in order. Loaded rows have
//! their own memory limit, so a retry makes progress even when the stream's buffer is full.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::mapping::UnmappableRow;
use crate::message::{AggregateHash, Reason, StoredMessage};
use crate::pgoutput::Position;
use crate::publish::{AckTarget, OutstandingEvent, RetriedRow};
use crate::quarantine::row::{RowToRetry, Scope};
use crate::quarantine::task::Task;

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
    /// The number of loaded rows of each aggregate.
    ordered: BTreeMap<AggregateHash, usize>,
    /// Loaded rows that are not ordered within an aggregate.
    independent: BTreeSet<Position>,
    loaded: usize,
    bytes: usize,
    /// Rows that were confirmed and are not yet marked `delivered`.
    delivered: Vec<RetriedRow>,
}

impl RetryBatch {
    /// Notes that the table may contain more released rows.
    pub(crate) fn mark_more(&mut self) {
        self.more = true;
    }

    /// The task that reads the next page, if there is room for one.
    pub(crate) fn next_page(&self) -> Option<Task> {
        let has_room = self.loaded <= PAGE_ROWS / 2 && self.bytes <= PAGE_BYTES / 2;
        (self.more && has_room).then(|| Task::Page {
            busy: self.ordered.keys().copied().collect(),
            busy_rows: self.independent.iter().copied().collect(),
            rows: PAGE_ROWS - self.loaded,
            bytes: PAGE_BYTES,
        })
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
            let event = to_event(row, AckTarget::QuarantineRow(key), message_bytes_max);
            match key {
                Some(key) => *self.ordered.entry(key).or_default() += 1,
                None => _ = self.independent.insert(event.position),
            }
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
        for RetriedRow { position, order_key, bytes, .. } in rows {
            self.loaded -= 1;
            self.bytes -= bytes;
            self.independent.remove(&position);
            if let Some(key) = order_key
                && let Some(count) = self.ordered.get_mut(&key)
            {
                *count -= 1;
                // Ask for another page only now. While any row of the aggregate is loaded, the query would
                // scan its remaining rows only to skip them.
                if *count == 0 {
                    self.ordered.remove(&key);
                    self.more = true;
                }
            }
        }
    }

    pub(crate) fn add_delivered(&mut self, rows: Vec<RetriedRow>) {
        self.delivered.extend(rows);
    }

    pub(crate) fn take_delivered(&mut self) -> Vec<RetriedRow> {
        std::mem::take(&mut self.delivered)
    }

    pub(crate) fn has_delivered(&self) -> bool {
        !self.delivered.is_empty()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes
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
        batch.mark_more();
        assert!(batch.next_page().is_some());
        let events = batch.load(vec![row(1), row(2)], false, usize::MAX).remove(0);
        batch.unload(events[0].retried_row());
        assert!(batch.next_page().is_none(), "one row is still loaded");
        batch.unload(events[1].retried_row());
        assert!(batch.next_page().is_some());
    }
}
