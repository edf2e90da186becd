//! The clock for confirm timeouts. It pauses while a resource alarm blocks the connection, because missing
//! confirms are expected then.

use std::time::Duration;

use tokio::time::Instant;

/// Measures the time since the session started, excluding pauses.
#[derive(Debug)]
pub(crate) struct Clock {
    started: Instant,
    total_paused: Duration,
    paused_at: Option<Instant>,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self { started: Instant::now(), total_paused: Duration::ZERO, paused_at: None }
    }

    pub(crate) fn now(&self) -> Duration {
        self.at(Instant::now())
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.paused_at.is_some()
    }

    fn at(&self, now: Instant) -> Duration {
        self.paused_at.unwrap_or(now).duration_since(self.started).saturating_sub(self.total_paused)
    }

    pub(crate) fn pause(&mut self, now: Instant) {
        self.paused_at.get_or_insert(now);
    }

    pub(crate) fn resume(&mut self, now: Instant) {
        if let Some(since) = self.paused_at.take() {
            self.total_paused += now.duration_since(since);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_time_does_not_count() {
        let second = Duration::from_secs(1);
        let mut clock = Clock::start();
        let began = clock.started;
        clock.pause(began + second);
        clock.pause(began + 2 * second);
        assert_eq!(clock.at(began + 101 * second), second);
        clock.resume(began + 101 * second);
        clock.resume(began + 102 * second);
        assert_eq!(clock.at(began + 102 * second), 2 * second);
    }
}
