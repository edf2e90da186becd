//! Throughput and lag over the last minutes, for the charts of the status page.

use std::collections::VecDeque;
use std::time::Duration;

/// How far back the history reaches.
pub(crate) const SPAN: Duration = Duration::from_secs(300);
/// The minimum length of an interval. It equals the page's refresh interval.
const STEP: Duration = Duration::from_secs(2);

/// The figures of one interval.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Point {
    /// The end of the interval, as time since the start of the process.
    pub(crate) at: Duration,
    pub(crate) events_per_second: f64,
    /// The highest lag in the interval; `None` if the relay was not reading events.
    pub(crate) lag: Option<Duration>,
}

/// The completed intervals, oldest first, and the current one.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    pub(super) points: VecDeque<Point>,
    started: Duration,
    published_at_start: u64,
    highest_lag: Option<Duration>,
}

impl History {
    /// Records the total of published events and the lag at time `at`.
    #[expect(clippy::cast_precision_loss, reason = "a rate is a float")]
    pub(super) fn record(&mut self, at: Duration, published: u64, lag: Option<Duration>) {
        self.highest_lag = self.highest_lag.max(lag);
        let length = at.saturating_sub(self.started);
        if length < STEP {
            return;
        }
        let events_per_second =
            published.saturating_sub(self.published_at_start) as f64 / length.as_secs_f64();
        self.points.push_back(Point { at, events_per_second, lag: self.highest_lag.take() });
        self.points.retain(|point| point.at + SPAN >= at);
        (self.started, self.published_at_start) = (at, published);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_is_bounded_and_keeps_short_lag_peaks() {
        let seconds = Duration::from_secs;
        let mut history = History::default();
        for second in 1..=1000 {
            history.record(seconds(second), second * 50, (second == 997).then_some(seconds(9)));
        }
        let point = |at, lag| Point { at: seconds(at), events_per_second: 50.0, lag };
        let points = Vec::from(history.points);
        assert_eq!(points[0], point(700, None));
        assert_eq!(points[149..], [point(998, Some(seconds(9))), point(1000, None)]);
    }
}
