//! Statements that write the slot's row in `postrider.relay`, which [`Inspection::check`] compares with the
//! slot.
//!
//! They run when the slot is created, when a relay starts or stops, and whenever the number of decoded
//! transactions has doubled. The acknowledged positions have a table of their own (`source/wal/acknowledged.rs`).
//!
//! No statement may assign `written_at`, because `sql/coverage.sql` would take the row for a copy from another server.

use postrider_relay::Lsn;

use crate::connect::admin::Admin;
use crate::preflight::inspect::Inspection;
use crate::sql::quote::literal;

/// The system identifier of a row that was copied from another server.
pub(crate) const COPIED: &str = "0";

/// An SQL expression for the position that release 0.2 or 0.3, or a relay on their schemas, last stored in the row `r`.
///
/// A relay of release 0.1 acknowledges without storing, which makes the column meaningless. It is therefore valid only
/// while `delivered_lsn` is one byte lower, which the start or the first checkpoint of such a relay changes.
pub(crate) const ACKNOWLEDGED_IN_ROW: &str = "(select a.acknowledged_lsn
  from jsonb_to_record(to_jsonb(r)) a (acknowledged_lsn pg_lsn, delivered_lsn pg_lsn)
  where a.acknowledged_lsn = a.delivered_lsn + 1)";

/// A true SQL condition that keeps its transaction from waiting for a synchronous standby. Such a wait would hold the
/// row's lock for as long as the standby is down. If a failover loses the write, the row is merely older.
pub(crate) const COMMITS_LOCALLY: &str = "set_config('synchronous_commit', 'local', true) is not null";

/// An SQL expression for the position that a running or killed relay last stored for the row `r`, on any schema.
pub(crate) fn acknowledged(admin: &Admin) -> String {
    if !admin.has_acknowledgements() {
        return ACKNOWLEDGED_IN_ROW.to_owned();
    }
    format!(
        "coalesce({ACKNOWLEDGED_IN_ROW}, case when r.source = 'wal' then postrider.stored_position(r.slot) end)"
    )
}

/// An SQL expression for the position that the slot of the row `r` can have passed only through another client. It is
/// null if that is unknown.
pub(crate) fn limit(admin: &Admin) -> String {
    format!("coalesce(r.watermark, {})", acknowledged(admin))
}

/// An SQL assignment that records `lsn` as delivered, unless the relay stores every position anyway.
fn set_delivered(admin: &Admin, lsn: Option<Lsn>) -> String {
    lsn.map_or_else(String::new, |lsn| {
        format!(
            ", delivered_lsn = case when {} is null then '{lsn}' else r.delivered_lsn end",
            acknowledged(admin)
        )
    })
}

/// Records a new or adopted slot ($1) and its publication ($2). Does nothing if either is missing.
///
/// The first checkpoint is the slot's `catalog_xmin`. If an earlier slot had the same name, the transactions
/// since that slot's last checkpoint are recorded as a gap.
pub(crate) const WRITE: &str = "
insert into postrider.relay as r
  (slot, publication, publication_oid, system_identifier, timeline, slot_lsn, watermark, stats_epoch,
   confirmed_xid, confirmed_at)
select s.slot_name, p.pubname, p.oid::bigint, (select system_identifier::text from pg_control_system()),
  ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer,
  s.confirmed_flush_lsn, s.confirmed_flush_lsn, (select stats_reset from pg_stat_archiver),
  (pg_snapshot_xmax(pg_current_snapshot())::text::numeric - greatest(age(s.catalog_xmin), 0))::text::xid8, now()
from pg_replication_slots s, pg_publication p
where s.slot_name = $1::text and p.pubname = $2::text
on conflict (slot) do update set
  publication = excluded.publication, publication_oid = excluded.publication_oid,
  system_identifier = excluded.system_identifier, timeline = excluded.timeline,
  slot_lsn = excluded.slot_lsn, created_at = now(), watermark = excluded.watermark, drained_at = null,
  decoded_txns = 0, stats_epoch = excluded.stats_epoch,
  confirmed_xid = excluded.confirmed_xid, confirmed_at = excluded.confirmed_at,
  existing_rows = null, existing_sent = null, existing_lsn = null,
  gap_from = case when r.system_identifier = excluded.system_identifier
    then coalesce(r.gap_from, r.confirmed_xid, '0') else '0' end,
  gap_to = pg_current_xact_id()";

/// Clears the exact position and updates the timeline when a relay starts streaming slot $1. The slot's current
/// position is kept as `delivered_lsn`, if the table has that column.
pub(crate) fn opened(admin: &Admin, inspection: &Inspection) -> String {
    let position = inspection.slot_position();
    let delivered = inspection.record.as_ref().and_then(|record| record.delivered_lsn).and(position);
    let delivered = set_delivered(admin, delivered);
    let timeline = "('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer";
    format!(
        "update postrider.relay r set watermark = null, timeline = {timeline}{delivered}
         where slot = $1::text and (watermark is not null or timeline <> {timeline}) and {COMMITS_LOCALLY}"
    )
}

/// Records the slot's position after a clean shutdown, unless another client has taken or moved it. The statements
/// run as one transaction and lock the row first, so that a concurrent [`opened`] is applied afterwards.
pub(crate) fn drained(admin: &Admin, slot: &str) -> String {
    let slot = literal(slot);
    format!(
        "select from postrider.relay where slot = {slot} for update;
         update postrider.relay r set watermark = s.confirmed_flush_lsn, drained_at = now()
         from pg_replication_slots s
         where r.slot = {slot} and {} and {COMMITS_LOCALLY}",
        is_in_place(admin)
    )
}

/// Returns a statement that stores a checkpoint for slot $1. The checkpoint consists of the transaction id $2 and the
/// time $3. If `delivered` is given, it is stored as the slot's position. The statement updates nothing while another
/// transaction has locked the relay's row.
pub(crate) fn checkpoint(admin: &Admin, delivered: Option<Lsn>) -> String {
    format!(
        "update postrider.relay r set confirmed_xid = $2::text::xid8, confirmed_at = $3::text::timestamptz{}
         where slot in (select slot from postrider.relay where slot = $1::text for update skip locked)
           and {COMMITS_LOCALLY}",
        set_delivered(admin, delivered)
    )
}

/// Returns a statement that records `to` as the position of slot $1. Run it before the slot is advanced, or a check
/// would conclude that another client has moved the slot. `to` must not be beyond the end of the WAL. If the slot is in
/// use, the statement changes nothing and returns the pid of its holder.
pub(crate) fn advancing(admin: &Admin, to: &str) -> String {
    let (limit, is_in_place) = (limit(admin), is_in_place(admin));
    format!(
        "with s as materialized (select * from pg_replication_slots where slot_name = $1::text),
         allowed as (
           update postrider.relay r set watermark = {to} from s where {limit} < {to} and {is_in_place})
         select active_pid from s where active_pid is not null"
    )
}

/// Records the exact position of slot $1 after an attempt to advance it.
pub(crate) fn advanced(admin: &Admin) -> String {
    format!(
        "update postrider.relay r set watermark = s.confirmed_flush_lsn from pg_replication_slots s
         where r.slot = $1::text and r.watermark > s.confirmed_flush_lsn and {}",
        is_in_place(admin)
    )
}

/// An SQL condition that holds if `s` is the slot of the row `r`, is not in use, and was not moved by another client.
pub(crate) fn is_in_place(admin: &Admin) -> String {
    format!(
        "s.slot_name = r.slot and s.active_pid is null and (s.confirmed_flush_lsn > {}) is not true",
        limit(admin)
    )
}

pub(super) const RECORD_COUNT: &str = include_str!("relay_row/record_count.sql");

/// Whether to run [`RECORD_COUNT`]: the count has doubled, or the statistics were reset.
pub(crate) fn should_record_count(inspection: &Inspection) -> bool {
    let (Some(slot), Some(record)) = (&inspection.slot, &inspection.record) else { return false };
    let known = if record.stats_epoch == inspection.stats_epoch { record.decoded_txns } else { 0 };
    slot.decoded_txns.is_some_and(|now| now > known.saturating_mul(2))
}
