//! Watches the buffer and the spilled events of the active relay.

mod pause;
mod spill_log;

use std::time::Instant;

use postrider_relay::Snapshot;

use crate::config::Config;
use crate::health::Paused;
use crate::queue_finder::QueueFinder;
use pause::{PauseDetector, QueueLookup};
use spill_log::SpillLog;

/// What the main loop remembers between two updates of its health.
pub(in crate::run) struct Monitor {
    pub(in crate::run) pause: PauseDetector,
    queues: QueueLookup,
    pub(in crate::run) spill_log: SpillLog,
    pub(in crate::run) spill_bytes: u64,
}

impl Monitor {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            pause: PauseDetector::new(Instant::now()),
            queues: QueueLookup::new(QueueFinder::new(config)),
            spill_log: SpillLog::default(),
            spill_bytes: config.limits.spill_bytes,
        }
    }

    pub(in crate::run) fn paused(&mut self, snapshot: &Snapshot) -> Option<Paused> {
        let paused = self.pause.cause(snapshot.saturated)?.clone();
        let queues = paused.route_to_queue().map(|route| self.queues.queues(route)).unwrap_or_default();
        Some(Paused { queues, ..paused })
    }
}
