//! Decides which verdicts keep an event's row from being pruned.

use super::reason::Reason;
use super::verdict::Verdict;
use crate::evidence::scan::{Age, ScannedRow};

/// Counts the events that hold pruning back.
#[derive(Default)]
pub(crate) struct Holding {
    /// The consumer has begun with the history, which includes the rows that are older than the relay.
    pub(crate) has_history: bool,
    pub found: Lacking,
}

impl Holding {
    /// Notes an event that the consumer has handled. Its time is the one that a scan compares with the consumer's start.
    pub(crate) fn add_handled(&mut self, age: Age, due_us: Option<i64>) {
        let sent_us = age.committed_us.or(age.inserted_us).or(age.event_us).max(due_us);
        self.found.first_handled_us = self.found.first_handled_us.into_iter().chain(sent_us).min();
    }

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
pub struct Lacking {
    /// Their number.
    pub events: u64,
    /// The time by which the earliest is pruned, in microseconds since the Unix epoch.
    pub earliest_us: Option<i64>,
    /// When the earliest of the events that the consumer has handled was written or fell due, in the same unit.
    pub first_handled_us: Option<i64>,
}
