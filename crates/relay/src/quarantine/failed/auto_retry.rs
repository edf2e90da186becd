//! Schedules `quarantine.auto_retry`. The task itself chooses the rows to release.

use std::time::Duration;

const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// A round scans the table and delays other tasks, so it is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 10;

/// The timer of the rounds. It needs no deadline, because the relay is polled at least once per slot check.
#[derive(Debug, Default)]
pub(crate) struct AutoRetry {
    running_since: Option<Duration>,
    due: Duration,
    earliest: Duration,
}

impl AutoRetry {
    /// Starts a round if one is due.
    pub(crate) fn start(&mut self, now: Duration) -> bool {
        let start = self.running_since.is_none() && self.due <= now;
        if start {
            self.running_since = Some(now);
        }
        start
    }

    pub(crate) fn finish(&mut self, now: Duration, interval: Duration) {
        let took = now.saturating_sub(self.running_since.take().unwrap_or(now));
        self.earliest =
            now + (took * PAUSE_FACTOR).clamp(INTERVAL_MIN, interval.max(INTERVAL_MIN) * PAUSE_FACTOR);
        self.due = self.earliest.max(now + interval);
    }

    /// A retried row was delivered, so its route works and the next round has more to release.
    pub(crate) fn on_delivery(&mut self) {
        self.due = self.earliest;
    }
}
