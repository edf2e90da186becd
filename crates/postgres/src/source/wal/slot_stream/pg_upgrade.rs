//! Prepares the slot for `pg_upgrade` at a clean stop.

use postrider_relay::{Frame, Lsn};

use super::SlotStream;
use crate::connect::sqlstate::Operation;
use crate::preflight;
use crate::sql::checkpoint::Checkpoint;
use crate::sql::quote::literal;

impl SlotStream {
    /// Leaves the slot fully consumed at a clean stop, which `pg_upgrade` requires in order to migrate it.
    ///
    /// Recording the slot's final position is itself a transaction that the slot has to pass. The relay therefore records
    /// a position inside that transaction's own commit record while the stream is still open, and then acknowledges it.
    /// This follows the rule for any keepalive: no event may precede the position, and the publication is checked first.
    ///
    /// Returns the position to acknowledge, or `None` if an event arrives or anything fails. The caller must have
    /// acknowledged every transaction received so far, and must apply a timeout.
    pub(super) async fn consume_remaining_wal(&mut self) -> Option<Lsn> {
        let inspection =
            preflight::check(&self.session.admin(), &self.session.target, Some(self.walsender_pid()))
                .await
                .ok()?;
        // A checkpoint would declare the rows of an unfinished backfill delivered.
        if inspection.record.as_ref().is_some_and(|record| record.existing_sent < record.existing_rows) {
            return None;
        }
        let position = self.record_and_pass(None).await?;
        // The checkpoint is proven only now. Storing it lets `slot adopt` rule out a gap after the upgrade.
        match inspection.checkpoint {
            Some(checkpoint) => self.record_and_pass(Some(&checkpoint)).await,
            None => Some(position),
        }
    }

    async fn record_and_pass(&mut self, checkpoint: Option<&Checkpoint>) -> Option<Lsn> {
        let statement = record_own_commit(self.session.target.slot(), checkpoint);
        self.session.admin().batch("record the drain", Operation::Relay, &statement).await.ok()?;
        let position = preflight::check(&self.session.admin(), &self.session.target, None)
            .await
            .ok()?
            .record?
            .watermark?;
        loop {
            match self.next().await.ok()? {
                Frame::Keepalive { wal_end, .. } if wal_end >= position => return Some(position),
                Frame::Keepalive { .. } | Frame::Message { transactional: false, .. } => {}
                _ => return None,
            }
        }
    }
}

/// Sets `watermark` to a position inside the transaction's commit record, which is longer than 32 bytes. The commit waits
/// for the synchronous standbys, like every other write of a position that is then acknowledged.
///
/// The WAL size of the update is not known in advance, so each attempt predicts it from the previous one. If other
/// sessions write too much for that to work, the last statement stores a position before the commit.
fn record_own_commit(slot: &str, checkpoint: Option<&Checkpoint>) -> String {
    let slot = literal(slot);
    let checkpoint = checkpoint.map_or_else(String::new, |Checkpoint { xid, at, .. }| {
        format!(", confirmed_xid = {}, confirmed_at = {}", literal(xid), literal(at))
    });
    format!(
        "do $$
         declare
           start pg_lsn;
           size numeric := 0;
         begin
           set local synchronous_commit = on;
           for attempt in 1..8 loop
             start := pg_current_wal_insert_lsn();
             update postrider.relay set watermark = start + (size + 16), drained_at = now(){checkpoint} where slot = {slot};
             if (start + (size + 16)) - pg_current_wal_insert_lsn() between 1 and 32 then
               return;
             end if;
             size := pg_current_wal_insert_lsn() - start;
           end loop;
           update postrider.relay set watermark = start where slot = {slot};
         end $$"
    )
}
