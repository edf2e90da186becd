//! Names the reasons why an event is neither handled nor missing. `docs/verify-reference.md` explains each of them.

use std::collections::BTreeMap;

use indicatif::HumanCount;
use serde::{Serialize, Serializer};

/// Why an event counts as waiting or unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    // The relay or the inbox can still deliver the event.
    Deferred,
    Pending,
    Quarantined,
    Scheduled,
    Spilled,

    // The event seems to be on its way, but its message may no longer exist.
    Failed,
    InProgress,
    Mismatch,
    PendingOrSent,
    StoredForOthers,

    // The evidence does not show whether the event is lost.
    DiscardedForOthers,
    FilteredBeforeUpdate,
    FilteredSinceUpdate,
    NotDue,
    OlderThanRelay,
    PossiblyPruned,
    /// Only the margins keep the event from being missing.
    ProbablyLost,
    /// The timer would be missing, but it may have been sent before its due time.
    ProbablyLostTimer,
    ReusedId,
    WithoutId,
}

impl Reason {
    /// Completes a phrase such as "3 deferred". It is also a value in the output of `--json`, so it must not change.
    pub fn text(self) -> &'static str {
        match self {
            Self::Deferred => "deferred",
            Self::Pending => "pending",
            Self::Quarantined => "quarantined",
            Self::Scheduled => "scheduled",
            Self::Spilled => "spilled",
            Self::Failed => "failed",
            Self::InProgress => "in progress",
            Self::Mismatch => "stopped as a mismatch",
            Self::PendingOrSent => "pending or sent",
            Self::StoredForOthers => "stored for other routes",
            Self::DiscardedForOthers => "discarded for other routes",
            Self::FilteredBeforeUpdate => "possibly filtered before an update",
            Self::FilteredSinceUpdate => "possibly filtered only since an update",
            Self::NotDue => "not due, and not stored",
            Self::OlderThanRelay => "possibly older than the relay",
            Self::PossiblyPruned => "possibly pruned from the inbox",
            Self::ProbablyLost => "probably lost, or pruned by a different clock",
            Self::ProbablyLostTimer => "probably lost, or sent early and pruned",
            Self::ReusedId => "with the id of an earlier message",
            Self::WithoutId => "without an id",
        }
    }
}

impl Serialize for Reason {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.text())
    }
}

/// The number of events for each reason.
#[derive(Default)]
pub struct Counts(BTreeMap<Reason, u64>);

impl Counts {
    pub(crate) fn add(&mut self, reason: Reason) {
        *self.0.entry(reason).or_default() += 1;
    }

    pub fn of(&self, reason: Reason) -> u64 {
        self.0.get(&reason).copied().unwrap_or(0)
    }

    pub fn total(&self) -> u64 {
        self.0.values().sum()
    }

    /// Lists the reasons alphabetically, as in `2 deferred, 1 quarantined`.
    pub fn describe(&self) -> String {
        let by_text: BTreeMap<_, _> =
            self.0.iter().map(|(reason, events)| (reason.text(), *events)).collect();
        let parts = by_text.into_iter().map(|(text, events)| format!("{} {text}", HumanCount(events)));
        parts.collect::<Vec<_>>().join(", ")
    }
}
