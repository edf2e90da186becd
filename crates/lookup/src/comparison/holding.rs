//! Decides which verdicts keep an event's row from being pruned.

use super::reason::Reason;
use super::verdict::Verdict;
use crate::evidence::scan::ScannedRow;

/// Counts the events that hold pruning back.
#[derive(Default)]
pub(crate) struct Holding {
    /// The consumer has begun with the history, which includes the rows that are older than the relay.
    pub(crate) has_history: bool,
    pub(crate) found: Lacking,
}

impl Holding {
    pub(crate) fn add(&mut self, row: &ScannedRow, verdict: Verdict) {
        // Nothing else sends such a row, and `init --existing skip` has allowed its deletion.
        let is_skipped = verdict == Verdict::Unknown(Reason::OlderThanRelay) && !self.has_history;
        if verdict.is_accounted_for() || is_skipped {
            return;
        }
        // A row without a time keeps all others.
        let time_us = row.pruning_us.unwrap_or(i64::MIN);
        self.found.events += 1;
        self.found.earliest_us = self.found.earliest_us.into_iter().chain([time_us]).min();
    }
}

/// The old events of which a consumer's inbox has no proof.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lacking {
    /// Their number.
    pub(crate) events: u64,
    /// The time by which the earliest is pruned, in microseconds since the Unix epoch.
    pub(crate) earliest_us: Option<i64>,
    /// The latest completion among the other events, by the inbox's clock.
    pub(crate) handled_us: Option<i64>,
}
