//! The few events that keep a relay from acknowledging. `postrider find` concludes from them that the others are complete.

use std::time::Duration;

use postrider_lookup::running_relay::Unacknowledged;
use postrider_relay::{Relay, Snapshot};

/// Bounds the size of the status document.
const EVENTS_MAX: usize = 200;
/// The position of a relay whose events complete sooner is recent enough, so it need not visit them.
const AGE_MIN: Duration = Duration::from_secs(1);

/// Lists the outstanding events, unless they are too many or too recent.
pub(crate) fn unacknowledged(relay: &Relay, snapshot: &Snapshot, origin: &str) -> Option<Unacknowledged> {
    if snapshot.oldest.is_none_or(|age| age < AGE_MIN) {
        return None;
    }
    let (read, ids) = relay.outstanding_ids(EVENTS_MAX)?;
    let ids = ids.into_iter().map(str::to_owned).collect();
    Some(Unacknowledged { origin: origin.to_owned(), read: read.to_string(), ids })
}
