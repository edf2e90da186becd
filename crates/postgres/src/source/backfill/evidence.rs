//! Finds out what a table offers to put its rows in commit order. [`super::order`] ranks that evidence.

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;

/// The column that the standard outbox has for this purpose. It holds the time of the insert in microseconds, because a
/// sequence would change the writer's `lastval()`. Commit timestamps are not used beside it, because a restore replaces
/// them.
pub(super) const INSERT_ORDER: &str = "insert_order";

/// What a table offers to order its rows, besides the mapped columns.
#[derive(Clone, Debug, Default)]
pub(super) struct Evidence {
    /// Set if the server records commit timestamps, and the statistics show no update of the table.
    pub(super) commit_times: Option<CommitTimes>,
    /// A column that rises with each insert, and the OID of its sequence, or 1 for [`INSERT_ORDER`].
    pub(super) serial: Option<(String, u32)>,
    /// A sequence fills a column, but its numbers do not rise with each insert.
    pub(super) has_scattered_numbers: bool,
}

/// Two times, as text, that limit which commit timestamps can be trusted.
#[derive(Clone, Debug)]
pub(super) struct CommitTimes {
    /// A row with an earlier timestamp got it from a table rewrite or a restore.
    pub(super) loaded: String,
    /// When the statistics were last reset. They do not show updates before this time.
    pub(super) counted: String,
}

/// Returns the [`Evidence`] of table $1, preferring the column $2. A sequence with a cache does not count, because each
/// session takes its own range of numbers. Neither does one with larger steps, from which an application allocates ids.
///
/// A restore creates the indexes after it has loaded the rows, and a rewrite replaces the TOAST table.
const EVIDENCE: &str = "
select case when current_setting('track_commit_timestamp')::boolean and not exists (
    select from (select c.oid union select relid from pg_partition_tree(c.oid)) t
    where pg_stat_get_tuples_updated(t.oid) > 0)
  then greatest('-infinity',
    (select min(coalesce(pg_xact_commit_timestamp(xmin), '-infinity')) from pg_index where indrelid = c.oid),
    (select pg_xact_commit_timestamp(xmin) from pg_attribute where attrelid = c.reltoastrelid and attnum = -1))::text end,
  greatest('-infinity', (select stats_reset from pg_stat_archiver),
    (select stats_reset from pg_stat_database where datname = current_database()))::text,
  serial.attname::text, serial.seqrelid, serial.rises
from pg_class c left join lateral (
  select a.attname, 1::oid as seqrelid, 0 as attnum, true as rises
  from pg_attribute a where a.attrelid = c.oid and a.attname = $2 and a.atttypid = 20
  union all
  select a.attname, s.seqrelid, a.attnum, s.seqcache = 1 and s.seqincrement = 1 and not s.seqcycle
  from pg_attribute a, pg_sequence s
  where a.attrelid = c.oid and a.atttypid in (20, 21, 23)
    and s.seqrelid in (
      select d.refobjid from pg_attrdef f join pg_depend d on d.classid = 'pg_attrdef'::regclass and d.objid = f.oid
      where f.adrelid = c.oid and f.adnum = a.attnum
      union all
      select d.objid from pg_depend d
      where d.refclassid = 'pg_class'::regclass and d.refobjid = c.oid and d.refobjsubid = a.attnum and d.deptype = 'i')
  order by rises desc, attnum limit 1) serial on true
where c.oid = $1::text::oid";

pub(super) async fn order_evidence(admin: &Admin, table: u32) -> Result<Evidence, Error> {
    let parameters = [&table.to_string(), INSERT_ORDER];
    let rows = admin.query("inspect the outbox", Operation::Relay, EVIDENCE, &parameters).await?;
    let Some(row) = rows.first() else { return Ok(Evidence::default()) };
    let has_scattered_numbers = row.get::<_, Option<bool>>(4) == Some(false);
    let serial = row.get::<_, Option<String>>(2).zip(row.get(3)).filter(|_| !has_scattered_numbers);
    let is_standard = serial.as_ref().is_some_and(|(column, _)| column == INSERT_ORDER);
    let loaded = row.get::<_, Option<String>>(0).filter(|_| !is_standard);
    let commit_times = loaded.map(|loaded| CommitTimes { loaded, counted: row.get(1) });
    Ok(Evidence { commit_times, serial, has_scattered_numbers })
}
