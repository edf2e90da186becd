//! Decides which outbox rows a lost slot is known to have delivered.

use std::time::Duration;

use crate::preflight::coverage::full_xid;
use crate::preflight::inspect::Inspection;
use crate::source::backfill::outbox_table::Outbox;
use crate::sql::quote::literal;

/// The evidence that a lost slot delivered a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeliveredBefore {
    /// Rows written by transactions below this id were delivered.
    Transaction(String),
    /// Rows whose timestamp is more than `margin` before `at` were delivered.
    Time {
        /// The time of the last checkpoint.
        at: String,
        /// The longest time that a transaction is assumed to take.
        margin: Duration,
    },
    /// No row is known to be delivered.
    None,
    /// Only rows written by transactions in this half-open range may be undelivered.
    Gap(String, String),
}

impl DeliveredBefore {
    /// Derives the evidence from the slot's row in `postrider.relay`.
    ///
    /// Where transaction ids prove nothing, `margin` is the caller's promise about event times. With
    /// [`Duration::MAX`], they are not trusted at all.
    pub fn of(inspection: &Inspection, margin: Duration) -> DeliveredBefore {
        let Some(record) = &inspection.record else { return DeliveredBefore::None };
        let at = record.confirmed_at.clone().filter(|_| margin != Duration::MAX);
        // A dump can be restored into an older copy of its own cluster, which has yet to assign these ids.
        let is_past = |xid: &str| {
            let number = |xid: &str| xid.parse::<u64>().ok();
            inspection.mark.as_ref().is_none_or(|now| number(xid) <= number(&now.xid))
        };
        let same_cluster =
            record.system_identifier == inspection.system_identifier || inspection.is_upgraded();
        match (&record.confirmed_xid, at) {
            (Some(xid), _) if same_cluster && is_past(xid) => DeliveredBefore::Transaction(xid.clone()),
            // Transaction ids mean nothing after a dump is restored into another cluster.
            (_, Some(at)) => DeliveredBefore::Time { at, margin },
            _ => DeliveredBefore::None,
        }
    }

    /// The transaction id below which everything is delivered, if known.
    pub(crate) fn transaction(&self) -> Option<&str> {
        match self {
            DeliveredBefore::Transaction(xid) => Some(xid),
            DeliveredBefore::Time { .. } | DeliveredBefore::None | DeliveredBefore::Gap(..) => None,
        }
    }

    /// An SQL condition that holds if the row `o` may be undelivered.
    pub(crate) fn is_missing(&self, outbox: &Outbox) -> String {
        match self {
            DeliveredBefore::Transaction(xid) => since(xid),
            DeliveredBefore::Gap(from, to) => format!("({} and not {})", since(from), since(to)),
            DeliveredBefore::Time { at, margin } => match outbox.time() {
                Some(time) => format!(
                    "({time} is null or {time} >= {}::timestamptz - interval '{} seconds')",
                    literal(at),
                    margin.as_secs()
                ),
                None => "true".to_owned(),
            },
            DeliveredBefore::None => "true".to_owned(),
        }
    }
}

/// An SQL condition that holds if `xid` or a later transaction wrote the row `o`.
fn since(xid: &str) -> String {
    format!("({} >= {}::numeric)", full_xid("o.xmin"), literal(xid))
}
