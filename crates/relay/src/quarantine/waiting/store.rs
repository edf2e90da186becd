//! Writes spilled and scheduled events to the table. An event holds the slot back until its row is committed.

use std::collections::VecDeque;
use std::collections::btree_map::Entry;
use std::time::Duration;

use super::{SpilledAggregate, WaitingRows};
use crate::context::Context;
use crate::message::{AggregateHash, AggregateKey, Reason};
use crate::outbox::Erasures;
use crate::publish::OutstandingEvent;
use crate::quarantine::row::{NewRow, Scope};
use crate::quarantine::task::{DueRow, RowCause, RowToStore, Task, Unit};
use crate::quarantine::turns::{Failures, Route};

/// The maximum number of rows and bytes per task. Each task waits for the disk once.
const STORE_ROWS: usize = 1000;
const STORE_BYTES: usize = 4 << 20;

/// An event on its way to the table.
#[derive(Debug)]
pub(in crate::quarantine) struct EventToStore {
    pub(in crate::quarantine) event: OutstandingEvent,
    pub(in crate::quarantine) aggregate: Option<AggregateKey>,
    /// The aggregate within which a spilled event is ordered. `None` for a scheduled event.
    pub(super) key: Option<AggregateHash>,
    cause: RowCause,
    pub(super) due_us: Option<i64>,
}

/// The events of one aggregate that are on their way to the table.
#[derive(Debug, Default)]
pub(super) struct Unstored {
    events: usize,
    /// One of them is subject to the limit, so the later ones are too.
    is_limited: bool,
}

impl WaitingRows {
    /// Queues an event that is due later.
    pub(in crate::quarantine) fn schedule(
        &mut self,
        aggregate: Option<&AggregateKey>,
        event: OutstandingEvent,
        due_us: i64,
    ) {
        let (aggregate, due_us) = (aggregate.cloned(), Some(due_us));
        let row = EventToStore { event, aggregate, key: None, cause: RowCause::DueTime, due_us };
        self.unstored_exempt.push_back(row);
    }

    /// Takes a new event if its aggregate is spilled. Otherwise returns it.
    pub(in crate::quarantine) fn intercept(
        &mut self,
        aggregate: Option<&AggregateKey>,
        event: OutstandingEvent,
    ) -> Option<OutstandingEvent> {
        let Some(aggregate) = aggregate.filter(|_| !self.spilled.is_empty()) else { return Some(event) };
        let key = AggregateHash::of(aggregate);
        if !self.spilled.contains_key(&key) {
            return Some(event);
        }
        self.push(aggregate, key, event, RowCause::BusyAggregate);
        None
    }

    /// Spills an aggregate. `events` are all its outstanding events, and none of them is in flight.
    pub(in crate::quarantine) fn spill(
        &mut self,
        aggregate: &AggregateKey,
        events: VecDeque<OutstandingEvent>,
    ) {
        let Some(head) = events.front() else { return };
        let cause = if head.was_rejected { RowCause::RejectingRoute } else { RowCause::BusyAggregate };
        let key = AggregateHash::of(aggregate);
        self.spilled.entry(key).or_insert(SpilledAggregate::new(head.position, 0));
        for event in events {
            self.push(aggregate, key, event, cause);
        }
    }

    fn push(
        &mut self,
        aggregate: &AggregateKey,
        key: AggregateHash,
        event: OutstandingEvent,
        cause: RowCause,
    ) {
        let unstored = self.unstored_by_key.entry(key).or_default();
        unstored.events += 1;
        unstored.is_limited |= event.replay.is_none() && !event.is_redirected;
        let queue = if unstored.is_limited { &mut self.unstored } else { &mut self.unstored_exempt };
        let cause = if event.is_redirected { RowCause::Replay } else { cause };
        queue.push_back(EventToStore {
            event,
            aggregate: Some(aggregate.clone()),
            key: Some(key),
            cause,
            due_us: None,
        });
    }

    /// Marks the unstored events that `erasure` selects.
    pub(in crate::quarantine) fn erase(&mut self, erasure: &Erasures) {
        for row in self.unstored.iter_mut().chain(&mut self.unstored_exempt) {
            row.event.erase(row.aggregate.as_ref(), erasure);
        }
    }

    /// Removes and returns, in order, the unstored events of the aggregates that `is_wanted` accepts. None of
    /// them may be part of a running [`Task::Store`].
    pub(super) fn take_unstored(&mut self, is_wanted: impl Fn(AggregateHash) -> bool) -> Vec<EventToStore> {
        let mut taken = Vec::new();
        if !self.unstored_by_key.keys().any(|key| is_wanted(*key)) {
            return taken;
        }
        self.unstored_by_key.retain(|key, _| !is_wanted(*key));
        for queue in [&mut self.unstored_exempt, &mut self.unstored] {
            for row in std::mem::take(queue) {
                if row.key.is_some_and(&is_wanted) { taken.push(row) } else { queue.push_back(row) }
            }
        }
        taken
    }

    pub(super) fn next_store(&mut self) -> Option<Task> {
        // A row is larger than its event in memory, so the limit is approached in halves.
        let room = usize::try_from(self.room().div_ceil(2)).unwrap_or(usize::MAX);
        let mut events = Vec::new();
        // While both queues have events, each gets half of the batch.
        let share = if self.unstored.is_empty() || room == 0 { STORE_ROWS } else { STORE_ROWS / 2 };
        take_batch(&mut self.unstored_exempt, &mut events, share, STORE_BYTES);
        let is_limited = |key| self.unstored_by_key.get(&key).is_some_and(|unstored| unstored.is_limited);
        let would_overtake = self.unstored_exempt.iter().any(|row| row.key.is_some_and(is_limited));
        if !would_overtake {
            take_batch(&mut self.unstored, &mut events, STORE_ROWS, STORE_BYTES.min(room));
        }
        if events.is_empty() {
            return None;
        }
        self.storing = events;
        Some(Task::Store(self.storing.iter_mut().map(row_to_store).collect()))
    }

    /// Completes the events of a committed [`Task::Store`]. `now_us` is the database's time.
    pub(in crate::quarantine) fn on_stored(&mut self, cx: &mut Context, now: Duration, now_us: i64) {
        cx.buffer.last_progress = now;
        for EventToStore { mut event, key, due_us, .. } in std::mem::take(&mut self.storing) {
            if let Some(key) = key {
                self.on_spilled(cx, now, key, &event);
                // A replay counts a spilled event when it leaves the table.
                if let Some(replay) = event.replay.take() {
                    cx.replays.on_unbuffered(replay);
                }
            } else if let Some(due_us) = due_us {
                self.on_scheduled(now, now_us, DueRow { due_us, position: event.position });
            }
            event.complete(cx);
        }
    }

    fn on_spilled(&mut self, cx: &mut Context, now: Duration, key: AggregateHash, event: &OutstandingEvent) {
        if let Entry::Occupied(mut unstored) = self.unstored_by_key.entry(key) {
            unstored.get_mut().events -= 1;
            if unstored.get().events == 0 {
                unstored.remove();
            }
        }
        self.survey.on_spilled(event.position, event.committed_us);
        let aggregate = self.spilled.get_mut(&key).expect("an aggregate with unstored events is spilled");
        aggregate.set_cursor(aggregate.cursor().min(event.position));
        aggregate.rows = aggregate.rows.saturating_add(1);
        if aggregate.rows > 1 {
            return;
        }
        let rejected_by: Option<Route> =
            event.message().filter(|_| event.was_rejected).map(|message| self.turns.route_of(message));
        match rejected_by {
            Some(route) => {
                let seen = Failures::of(event);
                self.turns.reject(Unit::Aggregate(key), route, seen, |failures| now + cx.backoff(failures));
            }
            None => self.turns.push(Unit::Aggregate(key)),
        }
    }

    fn on_scheduled(&mut self, now: Duration, now_us: i64, row: DueRow) {
        if Some(row) <= self.last_due {
            if row.due_us <= now_us {
                // The relay is behind, and has already sent rows that are due later than this one.
                return self.turns.push(Unit::Row(row.position));
            }
            // The database's clock has gone back.
            self.last_due = None;
        }
        let wait = u64::try_from(row.due_us.saturating_sub(now_us)).unwrap_or(0);
        self.wake_for_due_rows(now, Duration::from_micros(wait));
    }
}

/// Moves events from `queue` to `batch` until the batch has `rows` events or the moved ones take `bytes`.
fn take_batch(queue: &mut VecDeque<EventToStore>, batch: &mut Vec<EventToStore>, rows: usize, bytes: usize) {
    let mut taken = 0;
    while batch.len() < rows
        && taken < bytes
        && let Some(row) = queue.pop_front()
    {
        taken += row.event.bytes;
        batch.push(row);
    }
}

fn row_to_store(EventToStore { event, aggregate, key, cause, due_us }: &mut EventToStore) -> RowToStore {
    let (scope, waiting) =
        if key.is_some() { (Scope::Key, Reason::Follower) } else { (Scope::Event, Reason::Scheduled) };
    let failure = event.failure.as_deref().map(|failure| (failure.reason, failure.detail.clone()));
    let (reason, detail) = failure.unwrap_or((waiting, String::new()));
    let row = NewRow {
        position: event.position,
        scope,
        released: false,
        reason,
        detail,
        attempts: 0,
        aggregate: aggregate.clone(),
        committed_us: event.committed_us,
        draft: event.take_stored(),
    };
    RowToStore {
        row,
        cause: Some(*cause),
        due_us: *due_us,
        replay: event.replay,
        is_erased: event.is_erased,
        row_key: event.stored_row_key(),
    }
}
