//! The order in which rows that are read from the outbox table are sent.
//!
//! The stream delivers events in commit order, which a table does not store. Within an aggregate, rows are therefore
//! sorted by the best evidence that they have:
//!
//! 1. `aggregate_seq`.
//! 2. The commit timestamp, if the server records it and the table has not been updated.
//! 3. `insert_order`, a column that a sequence fills, or else a numeric id. It follows commit order if the writers lock
//!    the aggregate before they insert.
//! 4. The event time, the transaction id and the physical location. These only approximate commit order, because a
//!    transaction can take its timestamp and its id before it waits for a lock.

use postrider_relay::Role;

use super::outbox_table::Outbox;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::coverage::full_xid;
use crate::sql::quote::double_quoted;

/// The column that the standard outbox has for this purpose. It holds the time of the insert in microseconds, because a
/// sequence would change the writer's `lastval()`. Commit timestamps are not used beside it, because a restore replaces
/// them.
const INSERT_ORDER: &str = "insert_order";

/// What a table offers to order its rows, besides the mapped columns.
#[derive(Clone, Debug, Default)]
pub(super) struct Evidence {
    has_commit_times: bool,
    /// A column that rises with each insert, and the OID of its sequence, or 1 for [`INSERT_ORDER`].
    serial: Option<(String, u32)>,
}

/// Returns the [`Evidence`] of table $1, preferring the column $2. A sequence with a cache does not count, because each
/// session takes its own range of numbers. Neither does one with larger steps, from which an application allocates ids.
const EVIDENCE: &str = "
select current_setting('track_commit_timestamp')::boolean and not exists (
    select from (select c.oid union select relid from pg_partition_tree(c.oid)) t
    where pg_stat_get_tuples_updated(t.oid) > 0),
  serial.attname::text, serial.seqrelid
from pg_class c left join lateral (
  select a.attname, 1::oid as seqrelid, 0 as attnum
  from pg_attribute a where a.attrelid = c.oid and a.attname = $2 and a.atttypid = 20
  union all
  select a.attname, s.seqrelid, a.attnum
  from pg_attribute a, pg_sequence s
  where a.attrelid = c.oid and a.atttypid in (20, 21, 23) and s.seqcache = 1 and s.seqincrement = 1 and not s.seqcycle
    and s.seqrelid in (
      select d.refobjid from pg_attrdef f join pg_depend d on d.classid = 'pg_attrdef'::regclass and d.objid = f.oid
      where f.adrelid = c.oid and f.adnum = a.attnum
      union all
      select d.objid from pg_depend d
      where d.refclassid = 'pg_class'::regclass and d.refobjid = c.oid and d.refobjsubid = a.attnum and d.deptype = 'i')
  order by attnum limit 1) serial on true
where c.oid = $1::text::oid";

impl Admin {
    pub(super) async fn order_evidence(&self, table: u32) -> Result<Evidence, Error> {
        let parameters = [&table.to_string(), INSERT_ORDER];
        let rows = self.query("inspect the outbox", Operation::Relay, EVIDENCE, &parameters).await?;
        let Some(row) = rows.first() else { return Ok(Evidence::default()) };
        let serial = row.get::<_, Option<String>>(1).zip(row.get(2));
        let is_standard = serial.as_ref().is_some_and(|(column, _)| column == INSERT_ORDER);
        Ok(Evidence { has_commit_times: row.get::<_, bool>(0) && !is_standard, serial })
    }
}

/// A query that numbers the matching rows from 1 in sending order. Its columns are `outbox`, `relation` (the table or
/// partition), `place` (the ctid), `xid`, `number`, and `approximate`, which marks a row whose place within its
/// aggregate is a guess.
///
/// Different aggregates are interleaved by event time, as are the rows of tables that use different sequences.
pub(crate) fn in_order(outboxes: &[Outbox], condition: impl Fn(&Outbox) -> String) -> String {
    let has_commit_times = outboxes.iter().all(|outbox| outbox.order.has_commit_times);
    let table = |outbox: &Outbox| {
        let (number, sequence) = match &outbox.order.serial {
            Some((column, sequence)) => (Some(format!("o.{}", double_quoted(column))), *sequence),
            None => (outbox.numeric_id(), 0),
        };
        format!(
            "select {}::oid as outbox, o.tableoid as relation, o.ctid as place, o.xmin as xid,
               ({})::text as type, ({})::text as id, ({})::numeric as seq, ({})::timestamptz as at,
               {}::timestamptz as committed, ({})::numeric as nr, {}::bigint as series
             from {} o where {}",
            outbox.oid,
            outbox.value(Role::AggregateType),
            outbox.value(Role::AggregateId),
            outbox.column(Role::AggregateSeq).as_deref().unwrap_or("null"),
            outbox.time().as_deref().unwrap_or("null"),
            if has_commit_times { "pg_xact_commit_timestamp(o.xmin)" } else { "null" },
            number.as_deref().unwrap_or("null"),
            if has_commit_times { 0 } else { sequence },
            outbox.from(),
            condition(outbox)
        )
    };
    let tables: Vec<String> = outboxes.iter().map(table).collect();
    // If only some rows of an aggregate have a sequence number, the other evidence comes first.
    format!(
        "select r.outbox, r.relation, r.place, r.xid, r.approximate,
           row_number() over (order by r.reached nulls first, r.type, r.id, r.run, r.nth) as number
         from (
           select r.*, max(r.at) over run as reached, row_number() over run as nth,
             r.several and not r.sequenced and (r.mixed or (r.committed is null and r.nr is null)) as approximate
           from (
             select r.*, count(*) over aggregate > 1 as several, every(r.seq is not null) over aggregate as sequenced,
               min(r.series) over aggregate <> max(r.series) over aggregate as mixed,
               case when every(r.seq is not null) over aggregate then 0 else r.series end as run
             from ({}) r window aggregate as (partition by r.type, r.id)) r
           window run as (partition by r.type, r.id, r.run
             order by case when r.sequenced then r.seq end, r.committed nulls first, r.nr nulls first,
               r.seq nulls first, r.at nulls first, {}, r.relation, r.place)) r",
        tables.join(" union all "),
        full_xid("r.xid")
    )
}
