//! Notices when `outbox.only` ignores every event.

use std::time::{Duration, Instant};

use postrider_postgres::RelayTarget;
use postrider_relay::{Ignored, Snapshot};

/// The first events after a start may all belong to other readers of the table.
const PATIENCE: Duration = Duration::from_secs(5);

pub(in crate::run) struct FilterWatch {
    first_ignored_at: Option<Instant>,
    /// An event has matched, or the warning has been given.
    is_settled: bool,
}

impl FilterWatch {
    /// A filter on the mark is not watched, because the first inserts after a start can be the relay's own last marks.
    pub(super) fn new(target: &RelayTarget) -> Self {
        Self { first_ignored_at: None, is_settled: target.has_filter_on_mark() }
    }

    /// Returns the number of ignored events once, if they are all that the relay has read for a while.
    pub(in crate::run) fn observe(&mut self, now: Instant, snapshot: &Snapshot) -> Option<u64> {
        let counters = &snapshot.counters;
        self.is_settled |= snapshot.in_flight_events > 0
            || counters.published + counters.unrouted > 0
            || !counters.quarantined.is_empty();
        if self.is_settled {
            return None;
        }
        let ignored = *counters.ignored.get(Ignored::Filtered.as_str())?;
        self.is_settled = now >= *self.first_ignored_at.get_or_insert(now) + PATIENCE;
        self.is_settled.then_some(ignored)
    }
}
