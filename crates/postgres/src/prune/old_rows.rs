//! Builds the statements that find and delete old outbox rows.

use std::ops::Range;
use std::time::Duration;

use postrider_relay::EpochUnit;
use tokio_postgres::Row;

use crate::error::{Error, FatalProblem, Reason};
use crate::sql::quote::quoted;
use crate::sql::target::TableName;

/// How long rows are kept, and the columns that pruning reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The minimum age of a row to delete.
    pub older_than: Duration,
    /// The column with the event's id. Ignored if it is empty or the table lacks it.
    pub id: String,
    /// The timestamp column. If it is empty or the table lacks it, the commit timestamp is used.
    pub occurred_at: String,
}

/// Reads the [`Facts`] of table $2 in schema $1, with timestamp column $3. The size of a
/// partitioned table is that of its largest partition. The size is 0 if the table is dropped during the query.
pub(super) const FACTS: &str = "
select
  greatest(0, pg_relation_size(c.oid), (select max(pg_relation_size(p.relid))
    from pg_partition_tree(c.oid) p where p.isleaf)) / current_setting('block_size')::bigint,
  (select count(*) from pg_partition_tree(c.oid) p where p.isleaf),
  (select format_type(coalesce(nullif(t.typbasetype, 0), t.oid), null)
    from pg_attribute a join pg_type t on t.oid = a.atttypid
    where a.attrelid = c.oid and a.attname = $3 and a.attnum > 0 and not a.attisdropped),
  current_setting('track_commit_timestamp') = 'on',
  c.relkind = 'p' and n.nspname = 'postrider' and c.relname = 'outbox' and exists (select from pg_proc f
    where f.pronamespace = n.oid and f.proname = 'drop_outbox_partition')
from pg_class c join pg_namespace n on n.oid = c.relnamespace
where n.nspname = $1 and c.relname = $2 and c.relkind in ('r', 'p')";

/// Blocks scanned per statement, which is a few thousand typical rows.
const BLOCKS: i64 = 64;

/// SQL conditions on the row `o`.
#[derive(Default)]
pub(super) struct Conditions {
    /// The row is older than the retention period.
    pub(super) old: String,
    /// The relay no longer needs the row to deliver its event.
    pub(super) passed: String,
    /// The event is waiting in the quarantine.
    pub(super) quarantined: String,
    /// A statement that receives the deleted rows as `gone`.
    pub(super) archive: Option<String>,
}

/// The properties of a table that determine how it is pruned.
#[derive(Debug)]
pub(super) struct Facts {
    blocks: i64,
    partitions: i64,
    /// The type of the timestamp column.
    time: Option<String>,
    /// Whether `track_commit_timestamp` is on.
    tracks_commits: bool,
    /// Whether this is the table of `sql/outbox_partitioned.sql`.
    pub(super) daily_partitions: bool,
}

impl Facts {
    /// Reads the result of [`FACTS`].
    pub(super) fn of(row: &Row) -> Facts {
        Facts {
            blocks: row.get(0),
            partitions: row.get(1),
            time: row.get(2),
            tracks_commits: row.get(3),
            daily_partitions: row.get(4),
        }
    }

    /// The block range of each statement. A range applies to every partition.
    pub(super) fn blocks(&self) -> impl Iterator<Item = Range<i64>> + use<> {
        let (end, step) = (self.blocks, (BLOCKS / self.partitions.max(1)).max(1));
        std::iter::successors(Some(0), move |first| Some(first + step))
            .take_while(move |first| *first < end)
            .map(move |first| first..first + step)
    }

    /// An SQL condition that holds if the row `o` is older than the retention period.
    pub(super) fn old(&self, table: &TableName, retention: &Retention) -> Result<String, Error> {
        let (column, unit) = EpochUnit::split(&retention.occurred_at);
        let column = quoted(column);
        let cutoff = format!("now() - interval '{} seconds'", retention.older_than.as_secs());
        if let (Some(unit), Some("integer" | "bigint" | "numeric" | "real" | "double precision")) =
            (unit, self.time.as_deref())
        {
            return Ok(format!("o.{column} < extract(epoch from {cutoff}) * {}", unit.per_second));
        }
        Ok(match self.time.as_deref() {
            // Rows are dropped together with their daily partition.
            Some("timestamp with time zone") if self.daily_partitions => {
                format!("o.{column} < date_trunc('day', ({cutoff}) at time zone 'UTC') at time zone 'UTC'")
            }
            Some("timestamp with time zone") => format!("o.{column} < {cutoff}"),
            Some("timestamp without time zone") => format!("o.{column} < ({cutoff}) at time zone 'UTC'"),
            Some("date") => format!("o.{column} + 1 <= ({cutoff}) at time zone 'UTC'"),
            _ if self.tracks_commits => format!("pg_xact_commit_timestamp(o.xmin) < {cutoff}"),
            _ => {
                let what = format!("the age of rows in the table {table} is unknown");
                let why = format!(
                    "there is no column {:?} of type timestamptz, timestamp or date, and \
                     track_commit_timestamp is off; name such a column in outbox.occurred_at, or \
                     turn the setting on and restart the server (rows written before that are kept)",
                    retention.occurred_at
                );
                let fix = "alter system set track_commit_timestamp = on";
                return Err(FatalProblem::new(Reason::MissingColumn, what, why).fix(fix).into());
            }
        })
    }

    /// A statement that deletes, or counts, the rows in `blocks` that are old, passed and not quarantined. It
    /// returns three counts: deleted, not passed, and quarantined. Locked rows are skipped.
    pub(super) fn statement(
        &self,
        table: &TableName,
        conditions: &Conditions,
        blocks: &Range<i64>,
        dry_run: bool,
    ) -> String {
        let Conditions { old, passed, quarantined, archive } = conditions;
        // Exclude inheritance children, in which the same ctid is a different row.
        let table = format!("{}{table}", if self.partitions == 0 { "only " } else { "" });
        let scan = format!(
            "with old as materialized (
               select o.tableoid as row_table, o.ctid as row_ctid, {passed} as passed, {quarantined} as parked
               from {table} o where o.ctid >= '({},0)' and o.ctid < '({},0)' and {old})",
            blocks.start, blocks.end
        );
        let kept_counts = "count(*) filter (where not passed), count(*) filter (where passed and parked)";
        if dry_run {
            return format!(
                "{scan} select count(*) filter (where passed and not parked), {kept_counts} from old"
            );
        }
        let chosen = self.is_among("old where passed and not parked");
        let locked = self.is_among("locked");
        let returning =
            archive.as_ref().map_or("1".to_owned(), |insert| format!("o.*), archived as ({insert}"));
        format!(
            "{scan}, locked as materialized (
               select o.tableoid as row_table, o.ctid as row_ctid from {table} o where {chosen} for update skip locked),
             gone as (delete from {table} o where {locked} returning {returning})
             select (select count(*) from gone), {kept_counts} from old"
        )
    }

    /// An SQL condition that matches `o` against a set of ctids. A ctid is unique only within a partition,
    /// but the planner needs the plain array for a TID scan.
    fn is_among(&self, rows: &str) -> String {
        let listed = format!("o.ctid = any (array(select row_ctid from {rows}))");
        if self.partitions == 0 {
            return listed;
        }
        format!("{listed} and (o.tableoid, o.ctid) in (select row_table, row_ctid from {rows})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(time: Option<&str>) -> Facts {
        let time = time.map(str::to_owned);
        Facts { blocks: 130, partitions: 0, time, tracks_commits: false, daily_partitions: false }
    }

    fn retention() -> Retention {
        Retention { older_than: Duration::from_secs(60), id: "id".to_owned(), occurred_at: "At".to_owned() }
    }

    #[test]
    fn block_ranges_cover_the_table_once() {
        for (blocks, partitions, expected) in
            [(130, 0, vec![0..64, 64..128, 128..192]), (0, 0, vec![]), (3, 100, vec![0..1, 1..2, 2..3])]
        {
            let facts = Facts { blocks, partitions, ..facts(None) };
            assert_eq!(facts.blocks().collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn age_comes_from_the_column_or_the_commit_timestamp() {
        let table = TableName::default_outbox();
        let old = |facts: Facts| facts.old(&table, &retention()).map_err(|error| error.to_string());
        let cutoff = "now() - interval '60 seconds'";
        for (time, expected) in [
            ("timestamp with time zone", format!("o.\"At\" < {cutoff}")),
            ("timestamp without time zone", format!("o.\"At\" < ({cutoff}) at time zone 'UTC'")),
            ("date", format!("o.\"At\" + 1 <= ({cutoff}) at time zone 'UTC'")),
        ] {
            assert_eq!(old(facts(Some(time))), Ok(expected));
        }
        let tracked = Facts { tracks_commits: true, ..facts(Some("text")) };
        assert_eq!(old(tracked), Ok(format!("pg_xact_commit_timestamp(o.xmin) < {cutoff}")));
        let error = old(facts(None)).expect_err("no age");
        assert!(error.contains("outbox.occurred_at") && error.contains("track_commit_timestamp"), "{error}");
    }

    #[test]
    fn a_dry_run_locks_and_deletes_nothing() {
        let (facts, table) = (facts(None), TableName::default_outbox());
        let statement = |dry_run| facts.statement(&table, &Conditions::default(), &(0..64), dry_run);
        assert!(!statement(true).contains("delete") && !statement(true).contains("for update"));
        assert!(statement(false).contains("delete from only postrider.outbox o"));
    }
}
