//! The statements that find old rows, by what a table has to tell their age.

use std::ops::Range;
use std::time::Duration;

use tokio_postgres::Row;

use crate::error::{Error, Reason};
use crate::preflight::checks::fatal_problem;
use crate::target::{TableName, quoted};

/// Which rows are old, and by which columns that is seen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retention {
    /// Younger rows stay.
    pub older_than: Duration,
    /// The column with the event's id, as in `postrider.quarantine`; empty, or missing in the table: there is none.
    pub id: String,
    /// The column with the time of the event; empty, or missing in the table: the time of the commit counts.
    pub occurred_at: String,
}

/// $1 schema, $2 table, $3 the column with the time, $4 that with the id. Of a partitioned table its longest partition
/// counts.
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

/// Blocks looked at by one statement: some thousand rows of a few hundred bytes.
const BLOCKS: i64 = 64;

/// An id of a transaction that wrote what can be seen, as a number that never wraps: rows know its lower 32 bits. Of a
/// row that was frozen more than 2^32 transactions ago it may be too high, by which the row stays until the next time.
pub(super) fn full_xid(xid: &str) -> String {
    let next = "(select pg_snapshot_xmax(pg_current_snapshot())::text::bigint)";
    format!("({next} - (({next} - {xid}::text::bigint) & 4294967295))")
}

/// What an outbox table is like.
#[derive(Debug)]
pub(super) struct Facts {
    blocks: i64,
    partitions: i64,
    /// The type of the column with the time.
    time: Option<String>,
    has_id: bool,
    tracks_commits: bool,
    /// It is that of `sql/outbox_partitioned.sql`.
    pub(super) daily_partitions: bool,
}

impl Facts {
    /// Of the answer to [`FACTS`].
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

    /// The blocks that each statement looks at, in every partition.
    pub(super) fn blocks(&self) -> impl Iterator<Item = Range<i64>> + use<> {
        let (end, step) = (self.blocks, (BLOCKS / self.partitions.max(1)).max(1));
        std::iter::successors(Some(0), move |first| Some(first + step))
            .take_while(move |first| *first < end)
            .map(move |first| first..first + step)
    }

    /// The condition that a row `t` is old.
    pub(super) fn old(&self, table: &TableName, retention: &Retention) -> Result<String, Error> {
        let column = quoted(&retention.occurred_at);
        let then = format!("now() - interval '{} seconds'", retention.older_than.as_secs());
        Ok(match self.time.as_deref() {
            // A day goes as a whole, with its partition.
            Some("timestamp with time zone") if self.daily_partitions => {
                format!("t.{column} < date_trunc('day', ({then}) at time zone 'UTC') at time zone 'UTC'")
            }
            Some("timestamp with time zone") => format!("t.{column} < {then}"),
            Some("timestamp without time zone") => format!("t.{column} < ({then}) at time zone 'UTC'"),
            Some("date") => format!("t.{column} + 1 <= ({then}) at time zone 'UTC'"),
            _ if self.tracks_commits => format!("pg_xact_commit_timestamp(t.xmin) < {then}"),
            _ => {
                return Err(fatal_problem(
                    Reason::MissingColumn,
                    format!("the rows of the table {table} do not tell their age"),
                    &format!(
                        "there is no column {:?} of type timestamptz, timestamp or date, and track_commit_timestamp is \
                         off; name such a column in outbox.occurred_at, or let the server keep the times of commits: \
                         from its next restart on, and rows that were written before stay",
                        retention.occurred_at
                    ),
                    vec!["alter system set track_commit_timestamp = on".to_owned()],
                )
                .into());
            }
        })
    }

    /// Deletes the old rows in these blocks whose transactions are `settled`, or counts them. Answers how many, how many
    /// the slot has not passed, and how many are in quarantine. A row that somebody has locked is left for the next time.
    pub(super) fn statement(
        &self,
        table: &TableName,
        retention: &Retention,
        old: &str,
        settled: i64,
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
        // Places in tables that inherit from this one are others.
        let table = format!("{}{table}", if self.partitions == 0 { "only " } else { "" });
        let look = format!(
            "with old as materialized (
               select t.tableoid as home, t.ctid as place, {} < {settled} as settled, {parked} as parked
               from {table} t where t.ctid >= '({},0)' and t.ctid < '({},0)' and {old})",
            full_xid("t.xmin"),
            blocks.start,
            blocks.end
        );
        let stay = "count(*) filter (where not settled), count(*) filter (where settled and parked)";
        if dry_run {
            return format!("{look} select count(*) filter (where settled and not parked), {stay} from old");
        }
        let chosen = self.at("old where settled and not parked");
        let free = self.at("free");
        format!(
            "{look}, free as materialized (
               select t.tableoid as home, t.ctid as place from {table} t where {chosen} for update skip locked),
             gone as (delete from {table} t where {free} returning 1)
             select (select count(*) from gone), {stay} from old"
        )
    }

    /// The condition that a row `t` stands at one of these places. A place is one of a partition, but what the planner
    /// can use is the list of all.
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
    fn every_block_is_looked_at_once() {
        for (blocks, partitions, expected) in
            [(130, 0, vec![0..64, 64..128, 128..192]), (0, 0, vec![]), (3, 100, vec![0..1, 1..2, 2..3])]
        {
            let facts = Facts { blocks, partitions, ..facts(None) };
            assert_eq!(facts.blocks().collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn the_age_is_told_by_the_column_or_the_commit() {
        let table = TableName::default_outbox();
        let old = |facts: Facts| facts.old(&table, &retention()).map_err(|error| error.to_string());
        let then = "now() - interval '60 seconds'";
        for (time, expected) in [
            ("timestamp with time zone", format!("t.\"At\" < {then}")),
            ("timestamp without time zone", format!("t.\"At\" < ({then}) at time zone 'UTC'")),
            ("date", format!("t.\"At\" + 1 <= ({then}) at time zone 'UTC'")),
        ] {
            assert_eq!(old(facts(Some(time))), Ok(expected));
        }
        let tracked = Facts { tracks_commits: true, ..facts(Some("text")) };
        assert_eq!(old(tracked), Ok(format!("pg_xact_commit_timestamp(t.xmin) < {then}")));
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
