//! The simulation's source of randomness, and a count of the faults that it injected.

use std::collections::BTreeMap;

/// Each of these must occur at least once over all seeds.
#[cfg(feature = "all-tests")]
pub(crate) const FAULTS: [&str; 57] = [
    "result from an earlier session",
    "broker blocked",
    "broker down",
    "channel closed",
    "clean end: caught up",
    "clean end: drained",
    "clean end: session prepared",
    "check unreachable",
    "connection closed by a message",
    "confirm overdue",
    "crash of the relay",
    "crash of the server, slot position lost",
    "decision: aggregate discarded",
    "decision: confirm overrides it",
    "decision: follower discarded",
    "decision: row cancelled",
    "decision: row erased",
    "decision: row sent early",
    "decision: unstored events erased",
    "decision: waits for the relay",
    "duplicate delivered",
    "keepalive inside a transaction",
    "keepalive with outstanding events",
    "limit full",
    "message returned",
    "message returned and accepted",
    "nack",
    "nack from a full queue",
    "poison held",
    "poison quarantined",
    "publication altered, events skipped",
    "quarantine: automatic retry",
    "quarantine: discard requested",
    "quarantine: discard during a retry",
    "quarantine: event read again and found stored",
    "quarantine: park requested",
    "quarantine: next position page",
    "quarantine: result delayed",
    "quarantine: result from an earlier session",
    "quarantine: retry requested",
    "quarantine: row put back",
    "quarantine: retry cancelled",
    "quarantine: row deleted",
    "quarantine: row delivered",
    "quarantine: task committed, result lost",
    "quarantine: task failed",
    "replay cancelled",
    "replay: decision about a copy",
    "replay submitted",
    "session restarted",
    "stale keepalive",
    "waiting: row cancelled by the application",
    "waiting: row delivered",
    "waiting: row parked",
    "waiting: row scheduled",
    "waiting: row spilled",
    "window stalled",
];

/// All random choices of a run come from this one generator, which makes the run reproducible.
pub(crate) struct Faults {
    pub(crate) random: fastrand::Rng,
    /// Whether faults are being injected.
    pub(crate) enabled: bool,
    pub(crate) counts: BTreeMap<&'static str, u64>,
}

impl Faults {
    pub(crate) fn new(random: fastrand::Rng) -> Self {
        Self { random, enabled: true, counts: BTreeMap::new() }
    }

    pub(crate) fn count(&mut self, fault: &'static str) {
        *self.counts.entry(fault).or_default() += 1;
    }
}
