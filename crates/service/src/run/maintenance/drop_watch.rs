//! Notices when every event is dropped as unrouted.

use std::time::{Duration, Instant};

/// The first events after a start may all be of types that have no subscriber.
const PATIENCE: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(in crate::run) struct DropWatch {
    first_dropped_at: Option<Instant>,
    has_warned: bool,
}

impl DropWatch {
    /// Returns the number of dropped events once, if no message has reached a queue a while after the first of them.
    pub(in crate::run) fn observe(&mut self, now: Instant, dropped: u64, has_routed: bool) -> Option<u64> {
        if self.has_warned || has_routed || dropped == 0 {
            return None;
        }
        self.has_warned = now >= *self.first_dropped_at.get_or_insert(now) + PATIENCE;
        self.has_warned.then_some(dropped)
    }
}
