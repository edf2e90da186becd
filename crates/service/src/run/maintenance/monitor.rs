//! Watches the buffer and the spilled events of the active relay.

mod pause;
mod spill_log;

use std::time::Instant;

use postrider_config::Config;
use postrider_lookup::http_client::queue_finder::QueueFinder;
use postrider_relay::{Now, Relay, Snapshot};

use self::pause::{PauseDetector, QueueLookup};
use self::spill_log::SpillLog;
use crate::health::{Paused, Undelivered};

/// What the main loop remembers between two updates of its health.
pub(crate) struct Monitor {
    pub(crate) pause: PauseDetector,
    queues: QueueLookup,
    stuck_queues: QueueLookup,
    pub(crate) spill_log: SpillLog,
    pub(crate) spill_bytes: u64,
}

impl Monitor {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            pause: PauseDetector::new(Instant::now()),
            queues: QueueLookup::new(QueueFinder::new(config)),
            stuck_queues: QueueLookup::new(QueueFinder::new(config)),
            spill_log: SpillLog::default(),
            spill_bytes: config.limits.spill_bytes,
        }
    }

    pub(crate) fn paused(&mut self, snapshot: &Snapshot) -> Option<Paused> {
        let paused = self.pause.cause(snapshot.saturated)?.clone();
        let route = paused.exchange_of_queue().zip(paused.routing_key.as_deref());
        let queues = route.map_or_default(|route| self.queues.queues(route));
        Some(Paused { queues, has_management: self.queues.is_enabled(), ..paused })
    }

    /// The events that keep failing. Queues are looked up for the oldest one that a queue may be rejecting.
    pub(crate) fn stuck(&mut self, relay: &Relay, now: Now) -> Vec<Undelivered> {
        let mut events: Vec<_> =
            relay.stuck_events(now).into_iter().filter_map(|event| Undelivered::stuck(event, now)).collect();
        for event in &mut events {
            if let Some(route) = event.route_to_queue() {
                event.queues = self.stuck_queues.queues(route);
                break;
            }
        }
        events
    }
}
