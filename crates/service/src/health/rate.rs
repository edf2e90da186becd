//! The rate of a counter over a sliding window.

use std::collections::VecDeque;
use std::time::Duration;

/// The length of the window, and the minimum interval between samples.
const WINDOW: Duration = Duration::from_secs(10);
const STEP: Duration = Duration::from_secs(1);

/// Timestamped samples of a monotonic counter.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rate {
    samples: VecDeque<(Duration, u64)>,
    last: (Duration, u64),
}

impl Rate {
    /// Records that the counter was `total` at time `at`.
    pub(crate) fn count(&mut self, at: Duration, total: u64) {
        self.last = (at, total);
        if self.samples.back().is_none_or(|(before, _)| at >= *before + STEP) {
            self.samples.push_back((at, total));
        }
        while self.samples.get(1).is_some_and(|(next, _)| *next + WINDOW <= at) {
            self.samples.pop_front();
        }
    }

    /// The average rate over the window, or 0 until the samples span one second.
    #[expect(clippy::cast_precision_loss, reason = "a rate is a float")]
    pub(crate) fn per_second(&self) -> f64 {
        let (at, total) = self.last;
        let Some((since, before)) = self.samples.front() else { return 0.0 };
        let seconds = at.saturating_sub(*since).as_secs_f64();
        if seconds < STEP.as_secs_f64() { 0.0 } else { total.saturating_sub(*before) as f64 / seconds }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_covers_the_last_ten_seconds() {
        let mut rate = Rate::default();
        let mut check = |from_ms: u64, to_ms: u64, per_tick: u64, expected: f64| {
            let mut total = rate.last.1;
            for at in (from_ms..=to_ms).step_by(250) {
                total += per_tick;
                rate.count(Duration::from_millis(at), total);
            }
            let found = rate.per_second();
            assert!((found - expected).abs() < 0.1, "{found} instead of {expected}");
            assert!(rate.samples.len() <= 12, "{:?}", rate.samples);
        };
        check(0, 250, 25, 0.0);
        check(500, 5000, 25, 100.0);
        check(5250, 20_000, 25, 100.0);
        check(20_250, 25_000, 0, 50.0);
        check(25_250, 40_000, 0, 0.0);
    }
}
