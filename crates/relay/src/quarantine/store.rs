//! Turns events into rows, in batches of bounded size. This serves failed, spilled and scheduled events alike.
//!
//! An event stays outstanding, and holds the slot back, until its row is committed.

use super::row::{NewRow, RowCause, Scope};
use crate::message::{AggregateHash, AggregateKey, Reason};
use crate::publish::OutstandingEvent;

/// A [`Task::Store`](super::task::Task::Store) ends at this many rows, or once it reaches this many bytes. Each task
/// waits for the disk once.
pub(super) const STORE_ROWS: usize = 1000;
pub(super) const STORE_BYTES: usize = 4 << 20;

/// An event on its way to the table.
#[derive(Debug)]
pub(super) struct EventToStore {
    pub(super) event: OutstandingEvent,
    pub(super) aggregate: Option<AggregateKey>,
    /// The aggregate within which the row is ordered, or `None` if it is independent.
    pub(super) key: Option<AggregateHash>,
    scope: Scope,
    cause: RowCause,
    pub(super) due_us: Option<i64>,
}

impl EventToStore {
    pub(super) fn new(
        event: OutstandingEvent,
        aggregate: Option<&AggregateKey>,
        scope: Scope,
        cause: RowCause,
    ) -> Self {
        let key = aggregate.filter(|_| scope == Scope::Key).map(AggregateHash::of);
        Self { event, aggregate: aggregate.cloned(), key, scope, cause, due_us: None }
    }

    pub(super) fn scheduled(event: OutstandingEvent, aggregate: Option<&AggregateKey>, due_us: i64) -> Self {
        Self { due_us: Some(due_us), ..Self::new(event, aggregate, Scope::Event, RowCause::DueTime) }
    }

    /// The reason of the event's failure, or else of its wait.
    pub(super) fn reason(&self) -> Reason {
        let waiting = if self.due_us.is_some() { Reason::Scheduled } else { Reason::Follower };
        self.event.failure.as_ref().map_or(waiting, |failure| failure.reason)
    }

    /// Builds the row. See [`OutstandingEvent::take_stored`] and [`NewRow::released`].
    pub(super) fn take_row(&mut self, released: bool) -> NewRow {
        let reason = self.reason();
        let Self { event, aggregate, scope, cause, due_us, .. } = self;
        NewRow {
            position: event.position,
            scope: *scope,
            released,
            reason,
            detail: event.failure.as_ref().map_or_default(|failure| failure.detail.clone()),
            attempts: if cause.is_waiting() { 0 } else { event.attempts },
            aggregate: aggregate.clone(),
            committed_us: event.committed_us,
            message: event.take_stored(),
            cause: *cause,
            due_us: *due_us,
            replay: event.replay,
            is_erased: event.is_erased,
            row_key: event.stored_row_key(),
        }
    }
}

/// Takes events from `next` until there are `rows` of them or they take `bytes`.
pub(super) fn take_batch(
    rows: usize,
    bytes: usize,
    mut next: impl FnMut() -> Option<EventToStore>,
) -> Vec<EventToStore> {
    let (mut batch, mut taken) = (Vec::new(), 0);
    while batch.len() < rows
        && taken < bytes
        && let Some(row) = next()
    {
        taken += row.event.bytes;
        batch.push(row);
    }
    batch
}
