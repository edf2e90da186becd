//! Schedules the connection attempts of a source.

use std::time::{Duration, Instant};

use postrider_relay::Backoff;

use super::NoSession;

/// A standby relay retries quickly at first, because the server notices a killed relay within milliseconds.
const STANDBY_BACKOFF: Backoff =
    Backoff { first: Duration::from_millis(20), max: Duration::from_millis(400), jitter: 0.0 };
/// The maximum is low because it adds to the time from a promotion to the first delivery.
const OUTAGE_BACKOFF: Backoff =
    Backoff { first: Duration::from_millis(100), max: Duration::from_millis(500), jitter: 0.2 };

/// Counts the failed attempts since the last session.
#[derive(Default)]
pub(super) struct Reconnect {
    outage_attempts: u32,
    standby_attempts: u32,
    random: fastrand::Rng,
}

impl Reconnect {
    /// Counts a failure and returns the time of the next attempt.
    pub(super) fn after(&mut self, cause: &NoSession) -> Instant {
        let (backoff, attempts) = match cause {
            NoSession::Outage(_) => (OUTAGE_BACKOFF, &mut self.outage_attempts),
            _ => (STANDBY_BACKOFF, &mut self.standby_attempts),
        };
        *attempts = attempts.saturating_add(1);
        Instant::now() + backoff.wait(*attempts, &mut self.random)
    }
}
