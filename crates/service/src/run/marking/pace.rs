//! Decides when the marker runs its next pass.

use std::time::Duration;

use postrider_postgres::marking::Pass;
use tokio::time::Instant;

/// The minimum pause between two passes.
pub(super) const PAUSE: Duration = Duration::from_secs(2);

/// A table without a key needs passes even if there is no receipt. While they mark nothing, their pause doubles up to this value.
const IDLE_PAUSE_MAX: Duration = Duration::from_secs(300);

/// Call [`Pace::start`] at the start of each round, and [`Pace::finish`] if the round has run a pass.
pub(super) struct Pace {
    started: Instant,
    /// The relay's count of finished events at the start of the round.
    finished_events: Option<u64>,
    /// Whether that count has changed since the previous round.
    has_sent: bool,
    idle_pause: Duration,
    idle_until: Instant,
}

impl Pace {
    pub(super) fn new(now: Instant) -> Self {
        Self { started: now, finished_events: None, has_sent: false, idle_pause: PAUSE, idle_until: now }
    }

    /// Returns whether a pass is due even if the database has no receipt.
    pub(super) fn start(&mut self, now: Instant, finished_events: Option<u64>) -> bool {
        self.has_sent = finished_events != self.finished_events;
        (self.started, self.finished_events) = (now, finished_events);
        self.has_sent || now >= self.idle_until
    }

    /// Returns the pause before the next round.
    pub(super) fn finish(&mut self, now: Instant, pass: &Pass, has_failed: bool) -> Duration {
        let is_idle = !(self.has_sent || pass.has_progressed || has_failed);
        self.idle_pause = if is_idle { IDLE_PAUSE_MAX.min(self.idle_pause * 2) } else { PAUSE };
        self.idle_until = self.started + self.idle_pause;
        // A pass over a table without a key can be slow, and should not run continuously.
        if pass.has_more { Duration::ZERO } else { PAUSE.max(now - self.started) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_passes_become_rare_until_an_event_is_sent() {
        let start = Instant::now();
        let (mut pace, mut passes) = (Pace::new(start), Vec::new());
        for second in (0..900).step_by(2) {
            let now = start + Duration::from_secs(second);
            if pace.start(now, Some(u64::from(second >= 890))) {
                assert_eq!(pace.finish(now, &Pass::default(), false), PAUSE);
                passes.push(second);
            }
        }
        assert_eq!(passes, [0, 2, 6, 14, 30, 62, 126, 254, 510, 810, 890, 892, 896]);
    }

    #[test]
    fn a_slow_pass_is_followed_by_an_equal_pause_unless_rows_are_left() {
        let (start, slow) = (Instant::now(), Duration::from_secs(7));
        for (has_more, expected) in [(false, slow), (true, Duration::ZERO)] {
            let pass = Pass { has_more, ..Pass::default() };
            assert_eq!(Pace::new(start).finish(start + slow, &pass, false), expected);
        }
    }
}
