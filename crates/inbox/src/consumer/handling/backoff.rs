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
    pub(crate) fn delay(&self, failures: u32) -> Duration {
        self.pause(failures).jittered()
    }

    /// Like [`Self::delay`], but does not apply the jitter yet.
    pub(crate) fn pause(&self, failures: u32) -> Pause {
        let doublings = failures.saturating_sub(1).min(20);
        Pause {
            base: self.first.saturating_mul(1 << doublings).min(self.max).max(SHORTEST),
            jitter: self.jitter,
        }
    }
}

/// A delay whose random part has not been chosen yet.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pause {
    pub(crate) base: Duration,
    jitter: f64,
}

impl Pause {
    pub(crate) const fn exactly(base: Duration) -> Self {
        Self { base, jitter: 0.0 }
    }

    pub(crate) fn jittered(self) -> Duration {
        let spread = self.jitter.clamp(0.0, 1.0) * (2.0 * fastrand::f64() - 1.0);
        let delay = Duration::try_from_secs_f64(self.base.as_secs_f64() * (1.0 + spread));
        delay.unwrap_or(self.base).max(SHORTEST.min(self.base))
    }
}

/// The longest pause of all workers, which an error that concerns only one message can also cause.
pub(crate) const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// Paces a session during an outage of the database: all workers together make one try after each pause.
#[derive(Debug, Default)]
pub(crate) struct Outage {
    tries: u32,
    paused_until: Option<Instant>,
}

impl Outage {
    /// The end of the current pause, if there is one.
    pub(crate) fn pause(&self, now: Instant) -> Option<Instant> {
        self.paused_until.filter(|until| now < *until)
    }

    /// Notes that a worker has started. During an outage, this begins the next pause.
    pub(crate) fn on_start(&mut self, retry: &Retry, now: Instant) {
        if self.tries > 0 {
            self.extend(retry, now);
        }
    }

    /// Notes that a worker could not use the database.
    pub(crate) fn on_failure(&mut self, retry: &Retry, now: Instant) {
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
