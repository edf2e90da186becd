//! Decides which verdicts keep an event's row from being pruned.

use super::reason::Reason;
use super::verdict::Verdict;
use crate::evidence::scan::Age;

/// Counts the events that hold pruning back.
#[derive(Default)]
pub struct Holding {
    /// Later events do not count, because their rows stay anyway.
    pub cutoff_us: i64,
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

    pub(crate) fn add(&mut self, age: Age, verdict: Verdict) {
        // Nothing else sends such a row, and `init --existing skip` has allowed its deletion.
        let is_skipped = verdict == Verdict::Unknown(Reason::OlderThanRelay) && !self.has_history;
        if verdict.is_accounted_for() || is_skipped {
            return;
        }
        // Pruning goes by one of these times. A row that has neither keeps all others.
        let time_us = age.event_us.into_iter().chain(age.committed_us).min().unwrap_or(0);
        if time_us < self.cutoff_us {
            self.found.events += 1;
            self.found.earliest_us = self.found.earliest_us.into_iter().chain([time_us]).min();
        }
    }
}

/// The old events of which a consumer's inbox has no proof.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lacking {
    /// Their number.
    pub events: u64,
    /// The time of the earliest, in microseconds since the Unix epoch.
    pub earliest_us: Option<i64>,
    /// When the earliest of the events that the consumer has handled was written or fell due, in the same unit.
    pub first_handled_us: Option<i64>,
}
