//! Chooses the aggregates that leave memory: those that fill the buffer are spilled, and waiting rows that the
//! broker rejects are evicted.

use std::collections::BTreeSet;
use std::time::Duration;

use super::WaitingRows;
use crate::context::{Context, QuarantineScope};
use crate::message::AggregateHash;
use crate::publish::{AckTarget, AggregateId, OutstandingEvent, Scheduler};
use crate::quarantine::INSPECT_EVERY;
use crate::quarantine::failed::index::QuarantineIndex;

/// An aggregate is busy if it has this many events, and at least one part in [`BUSY_SHARE`] of an in-flight limit.
const BUSY_EVENTS_MIN: usize = 4;
const BUSY_SHARE: usize = 64;
/// Busy aggregates are spilled only if fewer than [`SLOW_CONFIRMS`] messages were confirmed in this time. At a higher
/// rate, delivering a backlog is about as fast as storing it.
const RATE_INTERVAL: Duration = Duration::from_millis(100);
const SLOW_CONFIRMS: u64 = 1000;

/// When the scheduler is inspected.
#[derive(Debug, Default)]
pub(super) struct Pressure {
    next_inspection: Option<Duration>,
    /// The time and the count of confirms at which the current measurement of the rate began.
    rate_since: Option<(Duration, u64)>,
}

impl Pressure {
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.next_inspection
    }

    fn is_delivery_slow(&mut self, now: Duration, confirms: u64) -> bool {
        let (since, before) = *self.rate_since.get_or_insert((now, confirms));
        let elapsed = now.saturating_sub(since);
        if elapsed < RATE_INTERVAL {
            return false;
        }
        self.rate_since = Some((now, confirms));
        u128::from(confirms - before) * RATE_INTERVAL.as_micros()
            < u128::from(SLOW_CONFIRMS) * elapsed.as_micros()
    }
}

impl WaitingRows {
    /// Cancels the aggregates that should leave the scheduler. Each comes back through
    /// [`Scheduler::next_cancelled`] once it has nothing in flight. No head may be waiting for a decision.
    pub(in crate::quarantine) fn relieve(
        &mut self,
        cx: &Context,
        scheduler: &mut Scheduler,
        index: &QuarantineIndex,
        now: Duration,
        may_spill: bool,
    ) {
        if self.pressure.next_inspection.is_some_and(|at| now < at) {
            return;
        }
        let may_spill = may_spill && self.wants_to_spill(cx) && scheduler.is_broker_ready();
        if !may_spill {
            self.pressure.rate_since = None;
        }
        let is_needed = may_spill || self.loaded.rows() > 0 || !self.unstored.is_empty();
        self.pressure.next_inspection = is_needed.then(|| now + INSPECT_EVERY);
        if !is_needed {
            return;
        }
        self.return_unstored(scheduler);
        let is_loaded = |head: &OutstandingEvent| matches!(head.target, AckTarget::WaitingRow(_));
        let mut ids = BTreeSet::new();
        if self.loaded.rows() > 0 {
            ids.extend(scheduler.rejected().filter(|(_, head)| is_loaded(head)).map(|(id, _)| id));
        }
        if may_spill {
            ids.extend(self.choose(cx, scheduler, index, now));
        }
        if !ids.is_empty() {
            scheduler.cancel(&ids);
        }
    }

    /// Under `halt` nothing is spilled, because a spilled event that fails can only be quarantined.
    fn wants_to_spill(&self, cx: &Context) -> bool {
        cx.is_nearly_full()
            && (self.room() > 0 || cx.replays.is_active())
            && cx.settings.scope != QuarantineScope::Halt
    }

    fn choose(
        &mut self,
        cx: &Context,
        scheduler: &mut Scheduler,
        index: &QuarantineIndex,
        now: Duration,
    ) -> Vec<AggregateId> {
        let rejected: Vec<_> = scheduler.rejected().map(|(id, _)| id).collect();
        let mut busy = Vec::new();
        if self.pressure.is_delivery_slow(now, scheduler.confirms()) && !scheduler.is_rate_limited() {
            let (events, bytes) = (cx.settings.in_flight_events, cx.settings.in_flight_bytes);
            busy.extend(scheduler.long_queues(BUSY_EVENTS_MIN, events / BUSY_SHARE, bytes / BUSY_SHARE));
        }
        let has_room = self.room() > 0;
        let may_spill = |scheduler: &Scheduler, id: AggregateId| {
            let Some((key, head)) = scheduler.keyed_head(id) else { return false };
            // The events of a parked aggregate that are in memory are duplicates. It must not have waiting rows too.
            (has_room || head.replay.is_some()) && !index.contains(key)
        };
        busy.retain(|id| may_spill(scheduler, *id));
        for id in rejected {
            if may_spill(scheduler, id) {
                scheduler.set_rejected(id);
                busy.push(id);
            }
        }
        busy
    }

    /// At the limit, hands aggregates that have no row in the table back to the scheduler. They would otherwise wait
    /// for room that only other aggregates can make.
    fn return_unstored(&mut self, scheduler: &mut Scheduler) {
        if self.room() > 0 || self.unstored.is_empty() {
            return;
        }
        let has_no_rows = |key: &&AggregateHash| self.spilled.get(key).is_none_or(|one| one.rows == 0);
        let mut keys: BTreeSet<_> = self.unstored_by_key.keys().filter(has_no_rows).copied().collect();
        // These aggregates are about to get a row.
        for key in self.storing.iter().chain(&self.unstored_exempt).filter_map(|row| row.key) {
            keys.remove(&key);
        }
        for mut row in self.take_unstored(|key| keys.contains(&key)) {
            row.event.was_rejected = false;
            scheduler.push(row.aggregate, row.event);
        }
        for key in keys {
            self.forget_if_empty(key);
        }
    }
}
