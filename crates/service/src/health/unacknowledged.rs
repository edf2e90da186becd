//! The few events that keep a relay from acknowledging. `postrider find` concludes from them that the others are complete.

use std::time::Duration;

use postrider_relay::{Relay, Snapshot};
use serde::{Deserialize, Serialize};

/// Bounds the size of the status document.
const EVENTS_MAX: usize = 200;
/// The position of a relay whose events complete sooner is recent enough, so it need not visit them.
const AGE_MIN: Duration = Duration::from_secs(1);

/// Every event that was committed below `read` is delivered or stored, unless `ids` has the id of its outbox row.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Unacknowledged {
    /// Identifies the server, the database and the source that `read` belongs to.
    pub origin: String,
    /// The position up to which the relay has read.
    pub read: String,
    /// The ids of the outbox rows whose events are still outstanding.
    pub ids: Vec<String>,
}

impl Unacknowledged {
    pub(crate) fn of(relay: &Relay, snapshot: &Snapshot, origin: &str) -> Option<Self> {
        if snapshot.oldest.is_none_or(|age| age < AGE_MIN) {
            return None;
        }
        let (read, ids) = relay.outstanding_ids(EVENTS_MAX)?;
        let ids = ids.into_iter().map(str::to_owned).collect();
        Some(Self { origin: origin.to_owned(), read: read.to_string(), ids })
    }
}
