//! Collects counters, log notices and per-event outcomes for the caller. None of them contains a payload.

mod notice;
mod outcome;
mod stuck;
mod summary;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::message::Reason;

pub use notice::{HoldCause, Notice};
pub use outcome::{Outcome, OutcomeKind};
pub use stuck::StuckEvent;
pub(crate) use stuck::StuckEvents;
pub use summary::{EventSummary, TracedEvent};

/// Bounds the memory and log volume of once-only notices, whose keys can come from rows.
const ONCE_KEYS_MAX: usize = 1000;

/// Totals since the process started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Events that were confirmed and routed.
    pub published: u64,
    /// Failed publishes, by reason.
    pub retried: BTreeMap<Reason, u64>,
    /// Events quarantined, by reason.
    pub quarantined: BTreeMap<Reason, u64>,
    /// Unroutable events that were given up because of `quarantine.unrouted` or `rabbitmq.optional_keys`.
    pub unrouted: u64,
    /// Events that the slot sent again and that already had a quarantine row.
    pub stored_before: u64,
    /// Events held instead of quarantined, by reason.
    pub held: BTreeMap<Reason, u64>,
    /// Changes that are not events, by kind.
    pub ignored: BTreeMap<&'static str, u64>,
    /// Row headers dropped because their names are reserved.
    pub headers_dropped: u64,
    /// Publish results that arrived for an earlier session or connection.
    pub dead_answers: u64,
}

/// Latencies of the events that one publish result confirmed.
#[derive(Debug)]
pub struct Delivered {
    /// Time from publishing to the confirm.
    pub publish: Duration,
    /// Time from commit to confirm, for each event.
    pub delivery: Vec<Duration>,
}

#[derive(Debug)]
pub(crate) enum Record {
    Notice(Notice),
    Delivered(Delivered),
}

#[derive(Debug, Default)]
pub(crate) struct Telemetry {
    pub(crate) counters: Counters,
    /// Records that the caller has not polled yet.
    pub(crate) records: VecDeque<Record>,
    /// Outcomes that the caller has not polled yet. They allocate, so they are built only on request.
    pub(crate) outcomes: Vec<Outcome>,
    pub(crate) wants_outcomes: bool,
    /// Sampled events that the caller has not taken yet, or `None` if it does not export traces.
    pub(crate) traced: Option<Vec<TracedEvent>>,
    pub(crate) stuck: StuckEvents,
    pub(crate) saw_due_without_offset: bool,
    already_logged: BTreeSet<String>,
}

impl Telemetry {
    pub(crate) fn notify(&mut self, notice: Notice) {
        self.records.push_back(Record::Notice(notice));
    }

    /// Emits `notice` only the first time that `key` is seen.
    pub(crate) fn notify_once(&mut self, key: &str, notice: Notice) {
        if self.already_logged.len() < ONCE_KEYS_MAX && self.already_logged.insert(key.to_owned()) {
            self.notify(notice);
        }
    }
}
