//! Probes the database while a session has no messages, so that it notices an outage.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::consumer::handling::liveness::Liveness;

/// The time between two probes of the database in a loop that has nothing else to do.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Runs at most one probe at a time. Dropping this aborts it.
pub(crate) struct IdleProbe {
    liveness: Arc<Liveness>,
    /// With `retry_for`, the search for retries reveals an outage instead.
    defers: bool,
    running: JoinSet<()>,
    due: Instant,
}

impl IdleProbe {
    pub(crate) fn new(liveness: &Arc<Liveness>, defers: bool) -> Self {
        Self {
            liveness: Arc::clone(liveness),
            defers,
            running: JoinSet::new(),
            due: Instant::now() + PROBE_INTERVAL,
        }
    }

    pub(crate) fn postpone(&mut self, now: Instant) {
        self.due = now + PROBE_INTERVAL;
    }

    /// Starts a probe if the session has held no deliveries for long enough.
    pub(crate) fn on_tick(&mut self, holds_deliveries: bool) {
        while self.running.try_join_next().is_some() {}
        let now = Instant::now();
        if self.defers || holds_deliveries || !self.running.is_empty() {
            self.postpone(now);
        } else if now >= self.due {
            let liveness = Arc::clone(&self.liveness);
            self.postpone(now);
            self.running.spawn(async move { liveness.probe_inbox().await });
        }
    }
}
