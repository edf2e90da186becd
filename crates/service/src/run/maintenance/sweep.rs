//! Decides when a table of records is examined again, so that the cost follows the changes and not the table's size.

use std::time::Duration;

use tokio::time::Instant;

/// A sweep examines at most this many records for each change that could have made one obsolete.
const RECORDS_PER_CHANGE: u64 = 16;

/// Bounds the delay after few changes, or if the server does not count them.
const INTERVAL_MAX: Duration = Duration::from_hours(24);

/// The state of a table after its last sweep.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sweep {
    pub(super) at: Instant,
    /// The running total of changes when the sweep began.
    pub(super) changes: i64,
    pub(super) records: u64,
    /// The records that were too recent to be examined. Each counts as a change.
    pub(super) unexamined: u64,
}

impl Sweep {
    /// Whether the next sweep is due, given the current total of changes.
    pub(super) fn is_due(&self, now: Instant, changes: i64) -> bool {
        let changes = changes.abs_diff(self.changes).saturating_add(self.unexamined);
        (changes > 0 && changes.saturating_mul(RECORDS_PER_CHANGE) >= self.records)
            || now >= self.at + INTERVAL_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_swept_after_enough_changes_or_after_a_day() {
        let at = Instant::now();
        let sweep = Sweep { at, changes: 500, records: 1600, unexamined: 0 };
        assert!(!sweep.is_due(at, 500) && !sweep.is_due(at, 599));
        assert!(sweep.is_due(at, 600));
        assert!(sweep.is_due(at, 0), "the statistics were reset");
        assert!(sweep.is_due(at + INTERVAL_MAX, 500));
        assert!(Sweep { unexamined: 100, ..sweep }.is_due(at, 500));
        let empty = Sweep { records: 0, ..sweep };
        assert!(!empty.is_due(at, 500) && empty.is_due(at, 501));
    }
}
