//! Reads how far a relay has acknowledged its events.

use postrider_relay::Lsn;

use crate::connect::admin::Admin;
use crate::error::Error;
use crate::preflight;
use crate::sql::target::RelayTarget;

/// The positions that a relay will not send again. Only their rows are marked, so a pending event whose row is marked proves
/// that another program has sent it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Acknowledged {
    pub(super) below: Lsn,
    /// The commit LSN that the rows of a slot's backfill share, and the number of those rows that are done.
    pub(super) backfill: Option<(Lsn, u64)>,
}

impl Acknowledged {
    /// Reads the relay's stored progress.
    pub(super) async fn read(admin: &Admin, target: &RelayTarget) -> Result<Self, Error> {
        let inspection = preflight::inspect(admin, target).await?;
        if let Some(poller) = inspection.poller() {
            return Ok(Self { below: poller.confirmed, backfill: None });
        }
        let lsn = inspection.record.as_ref().and_then(|record| record.existing_lsn);
        let backfill = lsn.zip(
            inspection
                .backfill()
                .map(|backfill| if backfill.is_all() { u32::MAX.into() } else { backfill.sent }),
        );
        Ok(Self { below: inspection.slot_position().unwrap_or_default(), backfill })
    }

    /// The commit LSN below which all events are acknowledged.
    pub(super) fn complete_below(self) -> Lsn {
        let unfinished = self.backfill.filter(|(_, done)| *done < u64::from(u32::MAX));
        unfinished.map_or(self.below, |(lsn, _)| lsn.min(self.below))
    }
}
