//! Checks that the per-event outcomes agree with the counters.

use std::collections::BTreeMap;

use postrider_relay::{AggregateKey, Counters, Outcome, OutcomeKind, Reason};

use crate::wal::event;

/// The outcomes reported since the relay last started.
#[derive(Debug, Default)]
pub(crate) struct Watcher {
    reported: BTreeMap<(&'static str, Option<Reason>), u64>,
    /// Failed retries, which produce an outcome but are not counted as quarantined a second time.
    pub(crate) put_back: BTreeMap<Reason, u64>,
}

impl Watcher {
    pub(crate) fn record(&mut self, outcomes: &[Outcome]) {
        for outcome in outcomes {
            // A stored row that is unmappable may have neither.
            if let (Some(id), Some(_)) = (&outcome.message_id, &outcome.event_type) {
                let aggregate = AggregateKey::new("order", &event(id).aggregate.to_string());
                assert_eq!(outcome.aggregate, Some(aggregate), "{outcome:?}");
            }
            *self.reported.entry(outcome.fate.words()).or_default() += 1;
        }
    }

    pub(crate) fn end(&self, counters: &Counters) {
        let mut counted = BTreeMap::from([
            (OutcomeKind::Delivered.words(), counters.published),
            (OutcomeKind::Unrouted.words(), counters.unrouted),
        ]);
        for (reason, count) in &counters.retried {
            counted.insert(OutcomeKind::Retried(*reason).words(), *count);
        }
        for (reason, count) in &counters.held {
            counted.insert(OutcomeKind::Held(*reason).words(), *count);
        }
        for (reason, count) in counters.quarantined.iter().chain(&self.put_back) {
            *counted.entry(OutcomeKind::Quarantined(*reason).words()).or_default() += count;
        }
        counted.retain(|_, count| *count > 0);
        assert_eq!(self.reported, counted, "outcomes and counters differ");
    }
}
