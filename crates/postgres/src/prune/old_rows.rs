//! Builds the statements that find and delete old outbox rows.

use std::ops::Range;
use std::time::Duration;

use tokio_postgres::Row;

use crate::error::{Error, Reason};
use crate::preflight::checks::fatal_problem;
use crate::target::{TableName, quoted};

/// How long rows are kept, and the columns that pruning reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The minimum age of a row to delete.
    pub older_than: Duration,
    /// The column that matches `message_id` in the quarantine. Ignored if it is empty or the table lacks it.
    pub id: String,
    /// The timestamp column. If it is empty or the table lacks it, the commit timestamp is used.
    pub occurred_at: String,
}

/// Reads the [`Facts`] of table $2 in schema $1, with timestamp column $3 and id column $4. The size of a
/// partitioned table is that of its largest partition.
pub(super) const FACTS: &str = "
select
  greatest(pg_relation_size(c.oid), (select max(pg_relation_size(p.relid))
    from pg_partition_tree(c.oid) p where p.isleaf)) / current_setting('block_size')::bigint,
  (select count(*) from pg_partition_tree(c.oid) p where p.isleaf),
  (select format_type(coalesce(nullif(t.typbasetype, 0), t.oid), null)
    from pg_attribute a join pg_type t on t.oid = a.atttypid
    where a.attrelid = c.oid and a.attname = $3 and a.attnum > 0 and not a.attisdropped),
  exists (select from pg_attribute a
    where a.attrelid = c.oid and a.attname = $4 and a.attnum > 0 and not a.attisdropped),
  current_setting('track_commit_timestamp') = 'on',
  c.relkind = 'p' and n.nspname = 'postrider' and c.relname = 'outbox' and exists (select from pg_proc f
    where f.pronamespace = n.oid and f.proname = 'drop_outbox_partition')
from pg_class c join pg_namespace n on n.oid = c.relnamespace
where n.nspname = $1 and c.relname = $2 and c.relkind in ('r', 'p')";

/// Blocks scanned per statement, which is a few thousand typical rows.
const BLOCKS: i64 = 64;

/// An SQL expression that extends a 32-bit transaction id to 64 bits. For a row frozen more than 2^32
/// transactions ago the result may be too high, which only delays its deletion.
pub(super) fn full_xid(xid: &str) -> String {
    let next = "(select pg_snapshot_xmax(pg_current_snapshot())::text::bigint)";
    format!("({next} - (({next} - {xid}::text::bigint) & 4294967295))")
}

/// The properties of a table that determine how it is pruned.
#[derive(Debug)]
pub(super) struct Facts {
    blocks: i64,
    partitions: i64,
    /// The type of the timestamp column.
    time: Option<String>,
    has_id: bool,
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
            has_id: row.get(3),
            tracks_commits: row.get(4),
            daily_partitions: row.get(5),
        }
    }

    /// The block range of each statement. A range applies to every partition.
    pub(super) fn blocks(&self) -> impl Iterator<Item = Range<i64>> + use<> {
        let (end, step) = (self.blocks, (BLOCKS / self.partitions.max(1)).max(1));
        std::iter::successors(Some(0), move |first| Some(first + step))
            .take_while(move |first| *first < end)
            .map(move |first| first..first + step)
    }

    /// An SQL condition that holds if the row `t` is older than the retention period.
    pub(super) fn old(&self, table: &TableName, retention: &Retention) -> Result<String, Error> {
        let column = quoted(&retention.occurred_at);
        let cutoff = format!("now() - interval '{} seconds'", retention.older_than.as_secs());
        Ok(match self.time.as_deref() {
            // Rows are dropped together with their daily partition.
            Some("timestamp with time zone") if self.daily_partitions => {
                format!("t.{column} < date_trunc('day', ({cutoff}) at time zone 'UTC') at time zone 'UTC'")
            }
            Some("timestamp with time zone") => format!("t.{column} < {cutoff}"),
            Some("timestamp without time zone") => format!("t.{column} < ({cutoff}) at time zone 'UTC'"),
            Some("date") => format!("t.{column} + 1 <= ({cutoff}) at time zone 'UTC'"),
            _ if self.tracks_commits => format!("pg_xact_commit_timestamp(t.xmin) < {cutoff}"),
            _ => {
                return Err(fatal_problem(
                    Reason::MissingColumn,
                    format!("the age of rows in the table {table} is unknown"),
                    &format!(
                        "there is no column {:?} of type timestamptz, timestamp or date, and \
                         track_commit_timestamp is off; name such a column in outbox.occurred_at, or \
                         turn the setting on and restart the server (rows written before that are kept)",
                        retention.occurred_at
                    ),
                    vec!["alter system set track_commit_timestamp = on".to_owned()],
                )
                .into());
            }
        })
    }

    /// A statement that deletes, or counts, the old rows in `blocks` written by transactions below
    /// `delivered_xid`. It returns three counts: deleted, not yet passed by the slot, and quarantined. Locked
    /// rows are skipped.
    pub(super) fn statement(
        &self,
        table: &TableName,
        retention: &Retention,
        old: &str,
        delivered_xid: i64,
        blocks: &Range<i64>,
        dry_run: bool,
    ) -> String {
        let parked = if self.has_id {
            format!(
                "exists (select from postrider.quarantine q
                   where q.message_id = t.{}::text and q.state in ('parked', 'released'))",
                quoted(&retention.id)
            )
        } else {
            "false".to_owned()
        };
        // Exclude inheritance children, in which the same ctid is a different row.
        let table = format!("{}{table}", if self.partitions == 0 { "only " } else { "" });
        let scan = format!(
            "with old as materialized (
               select t.tableoid as home, t.ctid as place, {} < {delivered_xid} as settled, {parked} as parked
               from {table} t where t.ctid >= '({},0)' and t.ctid < '({},0)' and {old})",
            full_xid("t.xmin"),
            blocks.start,
            blocks.end
        );
        let kept_counts = "count(*) filter (where not settled), count(*) filter (where settled and parked)";
        if dry_run {
            return format!(
                "{scan} select count(*) filter (where settled and not parked), {kept_counts} from old"
            );
        }
        let chosen = self.at("old where settled and not parked");
        let free = self.at("free");
        format!(
            "{scan}, free as materialized (
               select t.tableoid as home, t.ctid as place from {table} t where {chosen} for update skip locked),
             gone as (delete from {table} t where {free} returning 1)
             select (select count(*) from gone), {kept_counts} from old"
        )
    }

    /// An SQL condition that matches `t` against a set of ctids. A ctid is unique only within a partition,
    /// but the planner needs the plain array for a TID scan.
    fn at(&self, places: &str) -> String {
        let listed = format!("t.ctid = any (array(select place from {places}))");
        if self.partitions == 0 {
            return listed;
        }
        format!("{listed} and (t.tableoid, t.ctid) in (select home, place from {places})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(time: Option<&str>) -> Facts {
        let time = time.map(str::to_owned);
        Facts {
            blocks: 130,
            partitions: 0,
            time,
            has_id: true,
            tracks_commits: false,
            daily_partitions: false,
        }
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
            ("timestamp with time zone", format!("t.\"At\" < {cutoff}")),
            ("timestamp without time zone", format!("t.\"At\" < ({cutoff}) at time zone 'UTC'")),
            ("date", format!("t.\"At\" + 1 <= ({cutoff}) at time zone 'UTC'")),
        ] {
            assert_eq!(old(facts(Some(time))), Ok(expected));
        }
        let tracked = Facts { tracks_commits: true, ..facts(Some("text")) };
        assert_eq!(old(tracked), Ok(format!("pg_xact_commit_timestamp(t.xmin) < {cutoff}")));
        let error = old(facts(None)).expect_err("no age");
        assert!(error.contains("outbox.occurred_at") && error.contains("track_commit_timestamp"), "{error}");
    }

    #[test]
    fn a_dry_run_locks_and_deletes_nothing() {
        let (facts, table) = (facts(None), TableName::default_outbox());
        let statement = |dry_run| facts.statement(&table, &retention(), "true", 7, &(0..64), dry_run);
        assert!(!statement(true).contains("delete") && !statement(true).contains("for update"));
        assert!(statement(false).contains("delete from only postrider.outbox t"));
    }
}
