//! Records which outbox rows an operator has chosen not to send, so that `find` does not report them as delivered.
//!
//! A range is recorded by transaction ids. An update or a table rewrite gives a row a later id, so a row beyond the range
//! is judged by its event time, or else by the table's statistics.

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::coverage::full_xid;
use crate::preflight::coverage::gap::Gap;
use crate::preflight::schema_level::SchemaLevel;
use crate::source::backfill::outbox_table::Outbox;
use crate::sql::quote::literal;

/// Rows that the relay will never send.
#[derive(Clone, Copy, Debug)]
pub enum Skipped<'a> {
    /// All rows that exist now.
    Existing,
    /// The rows that were written since the relay's last checkpoint.
    SinceCheckpoint,
    /// The rows of a dismissed gap.
    Gap(&'a Gap),
}

impl Skipped<'_> {
    /// Stores the range in the relay's record, if the schema has a column for it.
    pub async fn record(self, admin: &Admin, slot: &str) -> Result<(), Error> {
        if SchemaLevel::read(admin).await? < SchemaLevel::SCHEDULING {
            return Ok(());
        }
        let (numbers, at) = match self {
            Self::Existing => ([None, Some(0), None], None),
            Self::SinceCheckpoint => ([None; 3], None),
            Self::Gap(gap) => ([gap.relation.map(u64::from), Some(gap.from), gap.to], gap.at.as_deref()),
        };
        let [relation, from, to] = numbers.map(|number| number.map(|number| number.to_string()));
        let parameters = [Some(slot), relation.as_deref(), from.as_deref(), to.as_deref(), at];
        let statement = include_str!("find/record_skipped.sql");
        admin
            .query_nullable("record the skipped rows", Operation::Relay, statement, &parameters)
            .await
            .map(drop)
    }
}

/// An SQL condition that holds if the relay may have skipped the row `o`.
///
/// Release 0.1 recorded no ranges, so the rows from before the schema count unless a backfill has sent them or a recorded
/// range covers them. The catalog row of `ctid` is written only when its table is created. A range that was recorded for
/// empty tables skips nothing, even if a restore has given rows new transaction ids within it.
pub(super) fn may_be_skipped(slot: &str, outbox: &Outbox) -> String {
    format!(
        r#"exists (select from postrider.relay r, lateral (
             select * from jsonb_to_recordset(r.skipped) s (relation oid, "from" bigint, "to" bigint, at timestamptz, empty boolean)
             union all
             select null, 0, {schema_xid}, null, r.skipped @> '[{{"relation": null, "from": 0}}]' from pg_attribute a
             where r.existing_rows is null and a.attrelid = r.tableoid and a.attnum = -1) s
           where r.slot = {} and coalesce(s.relation, o.tableoid) = o.tableoid and {xid} >= s.from
             and s.empty is not true and ({xid} < s.to
               or coalesce({time} <= coalesce(s.at, case when s.from = 0 then r.created_at end), {})))"#,
        literal(slot),
        may_have_changed(slot, outbox),
        schema_xid = full_xid("a.xmin"),
        xid = full_xid("o.xmin"),
        time = time(outbox),
    )
}

/// An SQL condition that holds if the row `o` may have been updated or rewritten. It relies on the statistics, which show an
/// update only after some seconds, and none from before a crash, a promotion or the restore of a dump. A restore loads
/// the rows before it creates the indexes, so a row that is older than all indexes of its table also counts as changed.
pub(super) fn may_have_changed(slot: &str, outbox: &Outbox) -> String {
    format!(
        "(pg_stat_get_tuples_updated(o.tableoid) > 0 or not current_setting('track_counts')::boolean
          or exists (select from postrider.table_history(o.tableoid) h where h.stored > h.created and h.stored >= {xid})
          or (select min({}) from pg_index x where x.indrelid = o.tableoid) >= {xid}
          or greatest(pg_last_xact_replay_timestamp(), (select stats_reset from pg_stat_archiver))
            > coalesce({}, (select created_at from postrider.relay where slot = {}))) is true",
        full_xid("x.xmin"),
        time(outbox),
        literal(slot),
        xid = full_xid("o.xmin"),
    )
}

fn time(outbox: &Outbox) -> String {
    format!("({})::timestamptz", outbox.time().as_deref().unwrap_or("null"))
}
