//! Logs when spilling starts, reaches its limit and ends.

use std::time::{Duration, Instant};

use tracing::{info, warn};

use crate::health::Spilled;

/// Spilling counts as ended after this time without spilled events, so that bursts do not flood the log.
const QUIET: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(in crate::run) struct SpillLog {
    /// When there last were spilled events, until the end has been logged.
    last_spilled: Option<Instant>,
    reached_limit: bool,
}

impl SpillLog {
    pub(in crate::run) fn update(&mut self, now: Instant, spilled: &Spilled) {
        if spilled.events > 0 {
            if self.last_spilled.replace(now).is_none() {
                info!(
                    events = spilled.events,
                    aggregates = spilled.aggregates,
                    "spilling: events of busy aggregates or rejecting routes wait in PostgreSQL"
                );
            }
            if spilled.at_limit && !std::mem::replace(&mut self.reached_limit, true) {
                warn!(
                    events = spilled.events,
                    bytes = spilled.bytes,
                    "spilled events have reached limits.spill_bytes, so reading pauses when the buffer is full"
                );
            }
        } else if self.last_spilled.take_if(|last| now - *last >= QUIET).is_some() {
            self.reached_limit = false;
            info!("spilling has ended: no spilled event is left");
        }
    }
}
