//! Records an existing slot as the relay's own, together with a gap unless the slot is known to skip nothing.

use std::time::Duration;

use postrider_relay::Lsn;

use super::history::TimelineHistory;
use super::proof::DeliveredPosition;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, Reason};
use crate::preflight::inspect::Inspection;
use crate::preflight::restore::renumber_restored_rows;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

/// A slot created while no transaction is running starts one small WAL record after its `restart_lsn`. This allows
/// for that record and a page header.
const IDLE_CREATION_BYTES: u64 = 96;
/// Checking an upgrade may scan the whole outbox.
const SCAN_TIMEOUT: Duration = Duration::from_secs(3600);

/// Whether a slot continues where delivery ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Continuity {
    /// Everything before this position was delivered, and the slot is not beyond it.
    Proven(Lsn),
    /// The cluster was upgraded by `pg_upgrade`, and no outbox row lies between the last checkpoint and the slot.
    /// That cannot rule out deleted rows if the slot was created by hand.
    Upgraded,
    /// The slot may skip events that were committed after the last checkpoint.
    Gap,
}

impl Inspection {
    /// An SQL assignment that discards the old cluster's coverage. While that is stored, the transaction ids of a
    /// gap count as foreign and the gap includes every row.
    pub(crate) fn reset_coverage_after_upgrade(&self) -> &'static str {
        if self.has_coverage && self.is_upgraded() { ", coverage = null" } else { "" }
    }

    /// Whether the server was promoted since a relay last used the slot, and nothing else prevents streaming.
    pub fn awaits_adoption(&self, target: &RelayTarget) -> bool {
        // Without the checkpoint columns no gap can be recorded.
        self.is_promoted()
            && self.record.as_ref().is_some_and(|record| record.marks)
            && self.check(target).err().is_none_or(|problem| problem.reason == Reason::SlotElsewhere)
    }

    /// Assesses the slot of a promoted server by the stored position and by what a running relay knows.
    pub fn continuity(&self, known: Option<&DeliveredPosition>, history: &TimelineHistory) -> Continuity {
        let known = known.and_then(|known| known.after_promotion(&self.system_identifier, history));
        let position = self.slot_position();
        match (position, known.max(self.stored_delivered_lsn())) {
            (Some(position), Some(delivered)) if position <= delivered => Continuity::Proven(delivered),
            _ => Continuity::Gap,
        }
    }
}

/// Assesses a slot that [`Inspection::check`] has rejected as replaced or recorded elsewhere.
pub async fn assess_slot(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<Continuity, Error> {
    let (Some(record), Some(slot)) = (&inspection.record, &inspection.slot) else {
        return Ok(Continuity::Gap);
    };
    let start = slot.restart_lsn.zip(slot.confirmed_flush_lsn);
    let created_idle =
        start.is_some_and(|(restart, confirmed)| confirmed.0 <= restart.0 + IDLE_CREATION_BYTES);
    let Some(checkpoint) =
        record.confirmed_xid.as_deref().filter(|_| inspection.is_upgraded() && created_idle)
    else {
        return Ok(Continuity::Gap);
    };
    // Such a slot streams exactly the transactions from its `catalog_xmin` on.
    for table in target.tables() {
        let query = format!(
            "select from {table} o, pg_replication_slots s
             where s.slot_name = {} and age(o.xmin) > age(s.catalog_xmin) and age(o.xmin) <= age({}::xid8::xid)
             limit 1",
            literal(target.slot()),
            literal(checkpoint)
        );
        let skipped =
            admin.query_within("look for skipped rows", Operation::Relay, SCAN_TIMEOUT, &query, &[]);
        match skipped.await {
            Ok(rows) if rows.is_empty() => {}
            // A role that cannot read the outbox cannot rule out a gap.
            Ok(_) | Err(Error::Stop(_)) => return Ok(Continuity::Gap),
            Err(error) => return Err(error),
        }
    }
    Ok(Continuity::Upgraded)
}

/// Records the inspected slot and, in the same statement, its gap if it has one.
///
/// Returns false and changes nothing if the slot has moved or someone else has adopted it since `inspection`.
pub async fn adopt_slot(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
    continuity: Continuity,
) -> Result<bool, Error> {
    let position = inspection.slot_position();
    let (Some(record), Some(publication), Some(timeline), Some(position)) =
        (&inspection.record, &inspection.publication, inspection.timeline, position)
    else {
        return Ok(false);
    };
    let same_xids = record.system_identifier == inspection.system_identifier || inspection.is_upgraded();
    let (delivered, gap) = match continuity {
        Continuity::Proven(delivered) => (delivered, ""),
        Continuity::Upgraded => (position, ""),
        Continuity::Gap if same_xids => {
            (position, ", gap_from = coalesce(gap_from, confirmed_xid, '0'), gap_to = pg_current_xact_id()")
        }
        // The position of an unfinished backfill also belongs to the other cluster.
        Continuity::Gap => (
            position,
            ", gap_from = '0', gap_to = pg_current_xact_id(), confirmed_xid = null,
               existing_lsn = case when existing_lsn is not null then s.confirmed_flush_lsn - 1 end",
        ),
    };
    renumber_restored_rows(admin, target.slot()).await?;
    let coverage = inspection.reset_coverage_after_upgrade();
    let statement = format!(
        "update postrider.relay r set system_identifier = {}, timeline = {timeline}, publication_oid = {},
           slot_lsn = least(slot_lsn, '{position}'), watermark = '{delivered}', decoded_txns = 0{gap}{coverage}
         from pg_replication_slots s
         where r.slot = $1::text and s.slot_name = r.slot and s.confirmed_flush_lsn = '{position}'
           and r.system_identifier = {} and r.timeline = {}",
        literal(&inspection.system_identifier),
        publication.oid,
        literal(&record.system_identifier),
        record.timeline
    );
    Ok(admin.execute("adopt the slot", Operation::Relay, &statement, target.slot()).await? > 0)
}
