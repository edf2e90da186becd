//! Decides how many windows may be in flight.
//!
//! The configured lanes are always available. They keep a nearby broker busy, but on a longer round trip they
//! spend most of their time waiting for the network. *Extra lanes* fill that time. They are limited by what the
//! broker has recently confirmed, because more would only queue at the broker and be repeated after a crash.

use std::collections::VecDeque;
use std::time::Duration;

/// How much work may queue at the broker, measured at its recent rate. It must exceed the time that the broker
/// takes to write a batch to disk, or the limit could not grow.
const BROKER_QUEUE: Duration = Duration::from_millis(50);
/// The shortest pause before a partial window takes an extra lane. Smaller batches would waste broker CPU time.
const GAP_MIN: Duration = Duration::from_micros(500);

/// The windows that occupy a lane.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    pub(super) lanes: usize,
    /// Their size in events, where a large event counts as several.
    pub(super) weight: usize,
}

#[derive(Debug, Default)]
pub(super) struct Lanes {
    fixed: usize,
    pub(super) extra: usize,
    window_events: usize,
    /// The shortest time that a window has taken on this connection.
    round_trip: Option<Duration>,
    /// The time and weight of the windows that were confirmed within one round trip plus [`BROKER_QUEUE`].
    confirmed: VecDeque<(Duration, usize)>,
    confirmed_weight: usize,
    last_sent: Duration,
}

impl Lanes {
    pub(super) fn new(fixed: usize, window_events: usize) -> Self {
        Self { fixed, window_events, ..Self::default() }
    }

    /// Forgets the measurements, because the next connection may lead to another node.
    pub(super) fn on_disconnect(&mut self) {
        *self = Self { extra: self.extra, ..Self::new(self.fixed, self.window_events) };
    }

    pub(super) fn on_sent(&mut self, now: Duration) {
        self.last_sent = now;
    }

    /// Records a window in which every message was confirmed.
    pub(super) fn on_confirmed(&mut self, now: Duration, weight: usize, took: Duration) {
        if self.extra > 0 {
            self.round_trip = Some(self.round_trip.map_or(took, |shortest| shortest.min(took)));
            self.confirmed.push_back((now, weight));
            self.confirmed_weight += weight;
        }
    }

    /// Forgets the confirms that are no longer recent.
    pub(super) fn expire(&mut self, now: Duration) {
        let recent = self.round_trip.unwrap_or_default() + BROKER_QUEUE;
        while let Some(&(at, weight)) = self.confirmed.front()
            && at + recent < now
        {
            self.confirmed.pop_front();
            self.confirmed_weight -= weight;
        }
    }

    /// The time from which a window may be sent while `ready` aggregates wait, or `None` if a result must arrive
    /// first.
    ///
    /// Partial windows are spread over the round trip. Otherwise a burst of single events would take all lanes,
    /// and the next event would wait for almost a whole round trip.
    pub(super) fn available_at(&self, load: Load, ready: usize) -> Option<Duration> {
        if load.lanes < self.fixed {
            return Some(Duration::ZERO);
        }
        if load.lanes >= self.fixed + self.extra || load.weight >= self.weight_limit() {
            return None;
        }
        let gap = self.round_trip? / u32::try_from(self.extra).unwrap_or(u32::MAX);
        Some(if ready >= self.window_events { Duration::ZERO } else { self.last_sent + gap.max(GAP_MIN) })
    }

    /// Whether an aggregate that is already in flight may send another window. Half of the lanes and room for
    /// one full window are left to the other aggregates.
    pub(super) fn has_spare(&self, load: Load) -> bool {
        load.lanes < usize::midpoint(self.fixed, self.extra)
            && load.weight + 2 * self.window_events <= self.weight_limit()
    }

    fn weight_limit(&self) -> usize {
        self.confirmed_weight.max(self.fixed * self.window_events)
    }
}
