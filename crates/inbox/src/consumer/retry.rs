//! Exponential backoff with jitter.

use std::time::Duration;

use tokio::time::Instant;

/// The delay between attempts, which doubles from `first` up to `max`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Retry {
    /// The delay after the first failure.
    pub first: Duration,
    /// The cap, before jitter.
    pub max: Duration,
    /// Random variation as a fraction of the delay, from 0 to 1: 0.2 means ±20%.
    pub jitter: f64,
}

impl Default for Retry {
    fn default() -> Self {
        Self { first: Duration::from_millis(100), max: Duration::from_secs(30), jitter: 0.2 }
    }
}

/// The minimum delay, which prevents a busy loop whatever the settings are.
const SHORTEST: Duration = Duration::from_millis(10);

impl Retry {
    /// Returns the delay after `failures` consecutive failures.
    pub(super) fn delay(&self, failures: u32) -> Duration {
        let doublings = failures.saturating_sub(1).min(20);
        let delay = self.first.saturating_mul(1 << doublings).min(self.max);
        let spread = self.jitter.clamp(0.0, 1.0) * (2.0 * fastrand::f64() - 1.0);
        Duration::try_from_secs_f64(delay.as_secs_f64() * (1.0 + spread)).unwrap_or(delay).max(SHORTEST)
    }
}

/// After this many conflicts a message runs alone, so that it cannot keep losing to the other workers.
const CONFLICTS_BEFORE_ALONE: u32 = 5;

/// Further conflicts count as failures, so that a handler that always causes one is given up in the end.
const FREE_CONFLICTS: u32 = 50;

const AFTER_CONFLICT: Retry =
    Retry { first: Duration::from_millis(10), max: Duration::from_millis(500), jitter: 0.2 };

/// The number of a message's tries that ended in a serialization failure or a deadlock.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Conflicts(u32);

impl Conflicts {
    /// Counts a conflict. Returns the pause before the next try, or `None` if it must be treated as a failure.
    pub(super) fn count(&mut self) -> Option<Duration> {
        (self.0 < FREE_CONFLICTS).then(|| {
            self.0 += 1;
            AFTER_CONFLICT.delay(self.0)
        })
    }

    pub(super) fn must_run_alone(self) -> bool {
        self.0 >= CONFLICTS_BEFORE_ALONE
    }
}

/// The longest pause of all workers, which an error that concerns only one message can also cause.
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// Paces a session during an outage of the database: all workers together make one try after each pause.
#[derive(Debug, Default)]
pub(super) struct Outage {
    tries: u32,
    paused_until: Option<Instant>,
}

impl Outage {
    /// The end of the current pause, if there is one.
    pub(super) fn pause(&self, now: Instant) -> Option<Instant> {
        self.paused_until.filter(|until| now < *until)
    }

    /// Notes that a worker has started. During an outage, this begins the next pause.
    pub(super) fn on_start(&mut self, retry: &Retry, now: Instant) {
        if self.tries > 0 {
            self.extend(retry, now);
        }
    }

    /// Notes that a worker could not use the database.
    pub(super) fn on_failure(&mut self, retry: &Retry, now: Instant) {
        if self.tries == 0 {
            self.extend(retry, now);
        }
    }

    fn extend(&mut self, retry: &Retry, now: Instant) {
        self.tries = self.tries.saturating_add(1);
        self.paused_until = Some(now + retry.delay(self.tries).min(LONGEST_PAUSE));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_cap_within_their_jitter() {
        let retry = Retry { max: Duration::from_secs(1), ..Retry::default() };
        for (failures, expected) in [(1, 100), (2, 200), (4, 800), (5, 1000), (1_000_000, 1000)] {
            let delay = retry.delay(failures).as_millis();
            assert!((expected * 8 / 10..=expected * 12 / 10).contains(&delay), "{failures}: {delay}");
        }
    }

    #[test]
    fn no_setting_makes_a_hot_loop_or_a_panic() {
        for jitter in [0.0, -1.0, 7.0, f64::NAN, f64::INFINITY] {
            for delay in [Duration::ZERO, Duration::MAX] {
                let retry = Retry { first: delay, max: delay, jitter };
                assert!(retry.delay(1) >= SHORTEST && retry.delay(u32::MAX) >= SHORTEST, "{retry:?}");
            }
        }
    }
}
