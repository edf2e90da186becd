//! Writes spilled and scheduled events to the table.

use std::collections::VecDeque;
use std::collections::btree_map::Entry;
use std::time::Duration;

use super::{SpilledAggregate, WaitingRows};
use crate::context::Context;
use crate::message::{AggregateHash, AggregateKey};
use crate::outbox::Erasures;
use crate::publish::OutstandingEvent;
use crate::quarantine::row::{RowCause, Scope, Unit};
use crate::quarantine::store::{EventToStore, STORE_BYTES, STORE_ROWS, take_batch};
use crate::quarantine::task::{DueRow, Task};
use crate::quarantine::turns::{Failures, Route};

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
        self.unstored_exempt.push_back(EventToStore::scheduled(event, aggregate, due_us));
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
        queue.push_back(EventToStore::new(event, Some(aggregate), Scope::Key, cause));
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
        // While both queues have events, each gets half of the batch.
        let share = if self.unstored.is_empty() || room == 0 { STORE_ROWS } else { STORE_ROWS / 2 };
        let mut events = take_batch(share, STORE_BYTES, || self.unstored_exempt.pop_front());
        let is_limited = |key| self.unstored_by_key.get(&key).is_some_and(|unstored| unstored.is_limited);
        let would_overtake = self.unstored_exempt.iter().any(|row| row.key.is_some_and(is_limited));
        if !would_overtake {
            let rows = STORE_ROWS - events.len();
            events.extend(take_batch(rows, STORE_BYTES.min(room), || self.unstored.pop_front()));
        }
        if events.is_empty() {
            return None;
        }
        self.storing = events;
        Some(Task::Store(self.storing.iter_mut().map(|event| event.take_row(false)).collect()))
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
