//! Finds the outbox rows of the events that a relay remembers having sent.
//!
//! The rule in [`super::delivered`] compares transaction ids, so it always lags behind the relay while the application writes.
//! The ids of the sent rows close that distance, which a poller would otherwise repeat after the relay has stopped.

use postrider_relay::internal::SentRow;
use postrider_relay::{Lsn, Position, Role};

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight;
use crate::source::backfill::outbox_table::{Outbox, UUID};
use crate::sql::target::RelayTarget;

/// The positions that a relay will not send again. Only their rows are marked, so a pending event whose row is marked proves
/// that another program has sent it.
#[derive(Clone, Copy, Debug)]
pub struct Acknowledged {
    below: Lsn,
    /// The commit LSN that the rows of a slot's backfill share, and the number of those rows that are done.
    backfill: Option<(Lsn, u64)>,
}

impl Acknowledged {
    /// Reads the relay's stored progress.
    pub async fn read(admin: &Admin, target: &RelayTarget) -> Result<Self, Error> {
        let inspection = preflight::inspect(admin, target).await?;
        if let Some(poller) = inspection.poller() {
            return Ok(Self { below: poller.confirmed, backfill: None });
        }
        let lsn = inspection.record.as_ref().and_then(|record| record.existing_lsn);
        let backfill = lsn.zip(inspection.backfill().map(|backfill| backfill.sent));
        Ok(Self { below: inspection.slot_position().unwrap_or_default(), backfill })
    }

    /// Whether the event at `position` is acknowledged.
    pub fn contains(self, position: Position) -> bool {
        match self.backfill {
            Some((lsn, done)) if lsn == position.commit_lsn => u64::from(position.index) < done,
            _ => position.commit_lsn < self.below,
        }
    }
}

/// Returns the ids of those `rows` that belong to `outbox`, as a JSON array. Returns `None` if there is none, or if an id does
/// not prove that its row is delivered. That is the case if it can recur, or if another relay also reads the table.
pub(super) async fn ids_in(
    admin: &Admin,
    target: &RelayTarget,
    outbox: &Outbox,
    rows: &[SentRow],
) -> Result<Option<String>, Error> {
    let is_in_table = |row: &&SentRow| target.tables().get(usize::from(row.table)) == Some(&outbox.name);
    let ids: Vec<&str> = rows.iter().filter(is_in_table).map(|row| &*row.id).collect();
    if ids.is_empty() || outbox.id_type().is_none() {
        return Ok(None);
    }
    let (oid, is_uuid) = (outbox.oid.to_string(), (outbox.id_type() == Some(UUID)).to_string());
    let parameters = [target.slot(), &oid, &target.mapping().get(Role::Id).column, &is_uuid];
    let statement = include_str!("sent_rows/id_is_proof.sql");
    let is_proof = admin.exists("inspect the outbox", Operation::Relay, statement, &parameters).await?;
    Ok(is_proof.then(|| serde_json::Value::from(ids).to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rows_of_a_backfill_are_acknowledged_by_their_number() {
        let acknowledged = Acknowledged { below: Lsn(100), backfill: Some((Lsn(99), 200)) };
        for (lsn, index, expected) in [(99, 199, true), (99, 200, false), (98, 500, true), (100, 0, false)] {
            assert_eq!(
                acknowledged.contains(Position { commit_lsn: Lsn(lsn), index }),
                expected,
                "{lsn} {index}"
            );
        }
    }
}
