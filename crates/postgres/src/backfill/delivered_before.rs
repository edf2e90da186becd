//! What shows that an event was delivered by a slot that is gone.

use std::time::Duration;

use crate::backfill::outbox_table::Outbox;
use crate::preflight::inspect::Inspection;
use crate::target::literal;

/// What shows that a row was delivered by the slot that is gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeliveredBefore {
    /// It was written by a transaction below this one.
    Transaction(String),
    /// It tells a time that lies so long before this one.
    Time {
        /// When everything older was delivered.
        at: String,
        /// How long a transaction may have taken.
        margin: Duration,
    },
    /// Nothing does.
    None,
    /// It was written by a transaction below the one, or not below the other.
    Gap(String, String),
}

impl DeliveredBefore {
    /// What the record of the slot proves on the server that is looked at.
    pub fn of(inspection: &Inspection, margin: Duration) -> DeliveredBefore {
        let Some(record) = &inspection.record else { return DeliveredBefore::None };
        let at = record.confirmed_at.clone();
        match (&record.confirmed_xid, at) {
            (Some(xid), _) if record.system_identifier == inspection.system_identifier => {
                DeliveredBefore::Transaction(xid.clone())
            }
            // A dump that was read in elsewhere: transactions have other numbers there.
            (_, Some(at)) => DeliveredBefore::Time { at, margin },
            _ => DeliveredBefore::None,
        }
    }

    /// The transaction below which everything is proven to be delivered.
    pub(crate) fn transaction(&self) -> Option<&str> {
        match self {
            DeliveredBefore::Transaction(xid) => Some(xid),
            DeliveredBefore::Time { .. } | DeliveredBefore::None | DeliveredBefore::Gap(..) => None,
        }
    }

    /// The condition on the row `o` that it is not proven to be delivered.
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

/// The row `o` was written by this transaction or a later one. Ages are counted in 32 bits: of one that is that old none
/// can be trusted.
fn since(xid: &str) -> String {
    let xid = literal(xid);
    format!(
        "(age(o.xmin) <= age({xid}::xid8::xid)
          or pg_snapshot_xmax(pg_current_snapshot())::text::numeric - {xid}::numeric > 2000000000)"
    )
}
