//! Decides how many windows may be in flight.
//!
//! The configured lanes are always available. They keep a nearby broker busy, but on a longer round trip they
//! spend most of their time waiting for the network. *Extra lanes* fill that time. They are limited by what the
//! broker has recently confirmed, because more would only queue at the broker and be repeated after a crash.
//!
//! RabbitMQ works on all channels at once, so windows tend to finish in bursts. The limit is therefore the recent
//! peak of the confirms. If it fell between two bursts, the first lanes to become free would wait for the others,
//! and the broker would then be idle for a round trip.

use std::collections::VecDeque;
use std::time::Duration;

/// How much work may queue at the broker, measured at its recent rate. It must exceed the time that the broker
/// takes to write a batch to disk, or the limit could not grow.
const BROKER_QUEUE: Duration = Duration::from_millis(50);
/// For how many periods a peak counts. At the limit, bursts are between one and two periods apart.
const PEAK_PERIODS: u32 = 2;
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
    extra: usize,
    window_events: usize,
    /// The shortest time that a window has taken on this connection.
    round_trip: Option<Duration>,
    /// The time and weight of the windows that were confirmed within the last *period*, which is one round trip
    /// plus [`BROKER_QUEUE`].
    confirmed: VecDeque<(Duration, usize)>,
    confirmed_weight: usize,
    /// The recent values of `confirmed_weight` that no later one has reached, with their times. The first is the peak.
    peaks: VecDeque<(Duration, usize)>,
    last_sent: Duration,
}

impl Lanes {
    pub(super) fn new(fixed: usize, extra: usize, window_events: usize) -> Self {
        Self { fixed, extra, window_events, ..Self::default() }
    }

    /// Forgets the measurements, because the next connection may lead to another node.
    pub(super) fn on_disconnect(&mut self) {
        *self = Self::new(self.fixed, self.extra, self.window_events);
    }

    pub(super) fn on_sent(&mut self, now: Duration) {
        self.last_sent = now;
    }

    /// Records a window in which every message was confirmed.
    pub(super) fn on_confirmed(&mut self, now: Duration, weight: usize, took: Duration) {
        if self.extra > 0 {
            self.round_trip = Some(self.round_trip.map_or(took, |shortest| shortest.min(took)));
            self.expire(now);
            self.confirmed.push_back((now, weight));
            self.confirmed_weight += weight;
            self.peaks.truncate(self.peaks.partition_point(|&(_, peak)| peak > self.confirmed_weight));
            self.peaks.push_back((now, self.confirmed_weight));
        }
    }

    /// Forgets the confirms that are no longer recent.
    pub(super) fn expire(&mut self, now: Duration) {
        let period = self.round_trip.unwrap_or_default() + BROKER_QUEUE;
        while let Some(&(at, weight)) = self.confirmed.front()
            && at + period < now
        {
            self.confirmed.pop_front();
            self.confirmed_weight -= weight;
        }
        while self.peaks.front().is_some_and(|&(at, _)| at + period * PEAK_PERIODS < now) {
            self.peaks.pop_front();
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
        let peak = self.peaks.front().map_or(0, |&(_, peak)| peak);
        peak.max(self.fixed * self.window_events)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const WINDOW: usize = 128;

    /// The default lanes after a burst of 24 windows at time zero. A period lasts 70 ms.
    fn after_a_burst() -> Lanes {
        let mut lanes = Lanes::new(8, 24, WINDOW);
        confirm(&mut lanes, Duration::ZERO, 24);
        lanes
    }

    fn confirm(lanes: &mut Lanes, now: Duration, windows: usize) {
        for _ in 0..windows {
            lanes.on_confirmed(now, WINDOW, 20 * MS);
        }
    }

    /// The number of full windows that may be in flight.
    fn allowed(lanes: &mut Lanes, now: Duration) -> usize {
        lanes.expire(now);
        let load = |count| Load { lanes: count, weight: count * WINDOW };
        (0..100).take_while(|&count| lanes.available_at(load(count), WINDOW).is_some()).count()
    }

    #[test]
    fn the_first_lane_of_the_next_burst_is_reused_at_once() {
        let mut lanes = after_a_burst();
        confirm(&mut lanes, 100 * MS, 1);
        assert_eq!(allowed(&mut lanes, 100 * MS), 24);
    }

    #[test]
    fn bursts_in_different_periods_do_not_add_up() {
        let mut lanes = after_a_burst();
        confirm(&mut lanes, 100 * MS, 24);
        assert_eq!(allowed(&mut lanes, 100 * MS), 24);
    }

    #[test]
    fn a_new_connection_has_to_earn_its_extra_lanes_again() {
        let mut lanes = after_a_burst();
        lanes.on_disconnect();
        assert_eq!(allowed(&mut lanes, MS), 8);
        confirm(&mut lanes, MS, 12);
        assert_eq!(allowed(&mut lanes, MS), 12);
    }

    #[test]
    fn a_successor_leaves_room_for_a_full_window() {
        let has_spare = |weight| after_a_burst().has_spare(Load { lanes: 1, weight });
        assert!(has_spare(22 * WINDOW) && !has_spare(22 * WINDOW + 1));
    }

    #[test]
    fn the_limit_falls_when_the_broker_slows_down() {
        let mut lanes = after_a_burst();
        confirm(&mut lanes, 100 * MS, 12);
        assert_eq!(allowed(&mut lanes, 150 * MS), 12);
        assert_eq!(allowed(&mut lanes, 250 * MS), 8);
    }
}
