//! Notices when an aggregate or a route keeps the relay from reading.
//!
//! The buffer of a busy aggregate has room for a moment after each confirm. Reading therefore counts as paused if
//! the buffer was full for most of an interval.

use std::sync::Arc;
use std::time::{Duration, Instant};

use postrider_lookup::http_client::queue_finder::QueueFinder;
use tokio::task::JoinSet;
use tracing::warn;

use crate::health::Paused;

/// Finding the cause visits every event in memory, so it happens only once per interval.
const INTERVAL: Duration = Duration::from_secs(1);
/// While events are still being confirmed, a shorter pause is an ordinary burst.
const BURST_INTERVALS: u32 = 5;
const FIND_QUEUES_EVERY: Duration = Duration::from_secs(10);

/// Measures for how long the buffer is full, and remembers why.
pub(crate) struct PauseDetector {
    interval_start: Instant,
    last_seen: Instant,
    was_full: bool,
    full_time: Duration,
    /// The number of intervals in a row in which the buffer was mostly full.
    intervals: u32,
    cause: Option<Paused>,
}

impl PauseDetector {
    pub(crate) fn new(now: Instant) -> Self {
        let full_time = Duration::ZERO;
        Self { interval_start: now, last_seen: now, was_full: false, full_time, intervals: 0, cause: None }
    }

    /// Records the state of the buffer, which holds until the next call.
    pub(crate) fn observe(
        &mut self,
        now: Instant,
        is_full: bool,
        find_cause: impl FnOnce() -> Option<Paused>,
    ) {
        if self.was_full {
            self.full_time += now - self.last_seen;
        }
        (self.last_seen, self.was_full) = (now, is_full);
        let length = now - self.interval_start;
        if length < INTERVAL {
            return;
        }
        self.interval_start = now;
        if std::mem::take(&mut self.full_time) * 2 > length {
            self.intervals = self.intervals.saturating_add(1);
            self.cause = find_cause();
        } else {
            (self.intervals, self.cause) = (0, None);
        }
    }

    /// What pauses reading. `is_stuck` says that no event has completed for a while.
    pub(crate) fn cause(&self, is_stuck: bool) -> Option<&Paused> {
        self.cause.as_ref().filter(|_| is_stuck || self.intervals >= BURST_INTERVALS)
    }
}

/// Looks up the queues of a failing route in the background.
pub(super) struct QueueLookup {
    finder: Option<Arc<QueueFinder>>,
    running: JoinSet<(Route, anyhow::Result<Vec<String>>)>,
    started: Option<Instant>,
    found: Option<(Route, Vec<String>)>,
    has_warned: bool,
}

type Route = (String, String);

impl QueueLookup {
    pub(super) fn new(finder: Option<QueueFinder>) -> Self {
        Self {
            finder: finder.map(Arc::new),
            running: JoinSet::new(),
            started: None,
            found: None,
            has_warned: false,
        }
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.finder.is_some()
    }

    /// Returns the queues that were last found for the route, and starts another search if one is due.
    pub(super) fn queues(&mut self, (exchange, routing_key): (&str, &str)) -> Vec<String> {
        match self.running.try_join_next() {
            Some(Ok((route, Ok(queues)))) => self.found = Some((route, queues)),
            Some(Ok((_, Err(error)))) if !self.has_warned => {
                self.has_warned = true;
                warn!("cannot name the queue of a failing route: failed to {error:#}");
            }
            _ => {}
        }
        let route = (exchange.to_owned(), routing_key.to_owned());
        let found = self.found.as_ref().filter(|(of, _)| *of == route).map(|(_, queues)| queues.clone());
        let is_due = self.started.is_none_or(|started| started.elapsed() >= FIND_QUEUES_EVERY);
        if let Some(finder) = self.finder.clone().filter(|_| is_due && self.running.is_empty()) {
            self.started = Some(Instant::now());
            self.running.spawn(async move {
                let queues = finder.find(&route.0, Some(&route.1)).await;
                (route, queues)
            });
        }
        found.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keeps the buffer full for `full_ms` of every ten milliseconds.
    fn run(detector: &mut PauseDetector, seconds: u32, full_ms: u32) {
        for ms in 0..seconds * 1000 {
            let now = detector.last_seen + Duration::from_millis(1);
            detector.observe(now, ms % 10 < full_ms, || Some(Paused::default()));
        }
    }

    #[test]
    fn reading_is_paused_while_the_buffer_is_mostly_full() {
        let mut detector = PauseDetector::new(Instant::now());
        run(&mut detector, 10, 2);
        assert!(detector.cause(true).is_none(), "the buffer mostly has room");
        run(&mut detector, 2, 9);
        assert!(detector.cause(false).is_none(), "a burst");
        assert!(detector.cause(true).is_some(), "nothing completes");
        run(&mut detector, 3, 9);
        assert!(detector.cause(false).is_some(), "events trickle");
        run(&mut detector, 1, 0);
        assert!(detector.cause(true).is_none());
    }
}
