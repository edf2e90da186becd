//! Builds the statements that find, archive and delete old outbox rows.
//!
//! One statement searches for the rows, so that the server can use an index on the time column and skip recent partitions.
//! Without an index it scans the table once, through the small ring of buffers that it uses for large sequential scans.
//! Only the pages on which it has found rows are read again, in short transactions that delete them.

use std::time::Duration;

use postrider_relay::{Columns, EpochUnit};
use tokio_postgres::Row;

use super::unsent::Unsent;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::outbox_table::Outbox;
use crate::preflight::coverage::full_xid;
use crate::source;
use crate::sql::quote::{comma_list, double_quoted, literal, quoted, text_array};
use crate::sql::state::RowState::{Cancelled, Scheduled};
use crate::sql::target::TableName;

/// How long rows are kept, and the columns that pruning reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The minimum age of a row to delete.
    pub older_than: Duration,
    /// The retention period begins at this time at the latest. It is in microseconds since the Unix epoch.
    pub kept_from_us: Option<i64>,
    /// The old rows that stay nevertheless.
    pub unchecked: Unchecked,
    /// The column with the event's id. Ignored if it is empty or the table lacks it.
    pub id: String,
    /// The timestamp column. If it is empty or the table lacks it, the commit timestamp is used.
    pub occurred_at: String,
}

/// The rows that are not known to have reached every described consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unchecked {
    /// All rows from this event time on, or else from this commit time. It is in microseconds since the Unix epoch.
    pub from_us: Option<i64>,
    /// The rows whose events were quarantined when the run began, each as the OID of its table and its id.
    pub(super) ids: Vec<(u32, String)>,
    /// The OIDs of the daily partitions that have an old row which was not compared, or not sent.
    pub(super) partitions: Vec<u32>,
}

impl Unchecked {
    /// Adds the rows from this time on.
    pub fn keep_from(&mut self, time_us: i64) {
        self.from_us = self.from_us.into_iter().chain([time_us]).min();
    }

    /// An SQL condition that holds if the row `o` is among [`Self::ids`].
    pub(super) fn has_id(&self, outbox: &Outbox) -> String {
        let ids: Vec<_> =
            self.ids.iter().filter(|(table, _)| *table == outbox.oid).map(|(_, id)| id).collect();
        match outbox.id_text() {
            Some(id) if !ids.is_empty() => format!("coalesce({id} = any ({}), false)", text_array(ids)),
            _ => "false".to_owned(),
        }
    }
}

const FACTS: &str = include_str!("old_rows/facts.sql");

/// The pages that one statement deletes from, which hold a few thousand typical rows.
const BATCH_PAGES: u32 = 64;

/// The most batches that one search returns, which limits their memory to about 30 MB.
pub(super) const BATCHES_MAX: usize = 20_000;

/// SQL conditions on the row `o`.
#[derive(Default)]
pub(super) struct Conditions {
    /// The event is older than the retention period.
    pub(super) old: String,
    /// The row was written before the retention period.
    pub(super) written: String,
    /// The relay no longer needs the row to deliver its event.
    pub(super) passed: String,
    /// The event is waiting in the quarantine.
    pub(super) quarantined: String,
    /// The row was neither sent nor given up.
    pub(super) unsent: Unsent,
}

impl Conditions {
    /// The row may be deleted. An index cannot serve this condition, so it does not compete with a list of locations.
    pub(super) fn is_deletable(&self) -> String {
        let Self { old, written, passed, quarantined, unsent } = self;
        format!(
            "({old} and {written} and {passed} and not ({quarantined}) and not {}) is true",
            unsent.condition()
        )
    }
}

/// Some pages of one table or partition that have rows to delete.
pub(super) struct Batch {
    pub(super) relation: u32,
    /// For each page, its number and the first and last item to examine, as in `7,1,40 9,3,3`.
    pub(super) pages: String,
    /// The lowest and highest value of the time column in these rows, as text.
    pub(super) times: Option<(String, String)>,
}

impl Batch {
    /// Reads a row of [`Facts::search`] other than the first.
    pub(super) fn of(row: &Row) -> Batch {
        let times = row.get::<_, Option<String>>("earliest").zip(row.get("latest"));
        Batch { relation: row.get("relation"), pages: row.get("pages"), times }
    }
}

/// The properties of a table that determine how it is pruned.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts from the catalog")]
pub(super) struct Facts {
    is_partitioned: bool,
    /// The quoted name of the timestamp column.
    column: String,
    /// Its type.
    time: Option<String>,
    /// Whether an index begins with it.
    pub(super) is_indexed: bool,
    /// The time before which a row is old. A constant lets the planner leave out the recent partitions.
    pub(super) cutoff: String,
    /// The same time in microseconds since the Unix epoch.
    pub(super) cutoff_us: i64,
    /// Whether `track_commit_timestamp` is on.
    pub(super) tracks_commits: bool,
    /// Whether the schema has `postrider.clock` and `postrider.pruned`, which release 0.14.0 has added.
    keeps_history: bool,
    /// Whether this is the table of `sql/outbox_partitioned.sql`.
    pub(super) daily_partitions: bool,
    /// The OID of the default partition, or 0.
    pub(super) default_partition: u32,
}

impl Facts {
    /// Returns `None` if the table does not exist.
    pub(super) async fn read(
        admin: &Admin,
        table: &TableName,
        retention: &Retention,
    ) -> Result<Option<Facts>, Error> {
        let (column, seconds) =
            (EpochUnit::split(&retention.occurred_at).0, retention.older_than.as_secs().to_string());
        let kept_from = retention.kept_from_us.map(|us| us.to_string());
        let parameters =
            [Some(&*table.schema), Some(&table.table), Some(column), Some(&seconds), kept_from.as_deref()];
        let rows = admin.query_nullable("inspect the outbox", Operation::Relay, FACTS, &parameters).await?;
        Ok(rows.first().map(|row| Facts {
            is_partitioned: row.get("is_partitioned"),
            column: quoted(column),
            time: row.get("time_type"),
            is_indexed: row.get("is_indexed"),
            cutoff: format!("timestamptz {}", literal(row.get("cutoff"))),
            cutoff_us: row.get("cutoff_us"),
            tracks_commits: row.get("tracks_commits"),
            keeps_history: row.get("keeps_history"),
            daily_partitions: row.get("daily_partitions"),
            default_partition: row.get("default_partition"),
        }))
    }

    /// An SQL condition that holds if the event time of the row `o` is before the retention period. It compares the plain
    /// column with a constant of its type, as an index requires.
    pub(super) fn old(&self, table: &TableName, retention: &Retention) -> Result<String, Error> {
        let Facts { column, cutoff, .. } = self;
        let utc = format!("({cutoff} at time zone 'UTC')");
        let number = EpochUnit::split(&retention.occurred_at)
            .1
            .map(|unit| format!("extract(epoch from {utc}) * {}", unit.per_second));
        Ok(match (self.time.as_deref(), number) {
            (Some("integer" | "bigint"), Some(number)) => {
                format!("o.{column} < greatest(ceil({number}), -9e18)::bigint")
            }
            (Some("numeric" | "real" | "double precision"), Some(number)) => format!("o.{column} < {number}"),
            // Rows are dropped together with their daily partition.
            (Some("timestamp with time zone"), _) if self.daily_partitions => {
                format!("o.{column} < date_trunc('day', {utc}) at time zone 'UTC'")
            }
            (Some("timestamp with time zone"), _) => format!("o.{column} < {cutoff}"),
            (Some("timestamp without time zone"), _) => format!("o.{column} < {utc}"),
            (Some("date"), _) => format!("o.{column} < {utc}::date"),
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

    /// An SQL expression for the time that [`Self::old`] compares, in microseconds since the Unix epoch.
    pub(super) fn time_us(&self, retention: &Retention) -> String {
        let (column, unit) = (&self.column, EpochUnit::split(&retention.occurred_at).1);
        let seconds = match (self.time.as_deref(), unit) {
            (Some("integer" | "bigint" | "numeric" | "real" | "double precision"), Some(unit)) => {
                format!("o.{column}::numeric / {}", unit.per_second)
            }
            (Some("timestamp with time zone" | "timestamp without time zone" | "date"), _) => {
                format!("extract(epoch from o.{column})")
            }
            _ => "extract(epoch from pg_xact_commit_timestamp(o.xmin))".to_owned(),
        };
        format!("floor(least(greatest({seconds}, -9e12), 9e12) * 1000000)::bigint")
    }

    /// Hides the condition `old` from the planner unless the table is organized by it. Reading all of an index that has the
    /// time as a later column would evict other pages.
    pub(super) fn searchable(&self, old: &str) -> String {
        if self.is_indexed || self.is_partitioned { old.to_owned() } else { format!("({old}) is true") }
    }

    /// An SQL condition that holds if the row `o` was written before the retention period, by the best evidence that it has. An
    /// import writes rows whose event times are old.
    pub(super) fn written(&self, outbox: &Outbox, retention: &Retention) -> String {
        if retention.older_than.is_zero() {
            return "true".to_owned();
        }
        let cutoff = &self.cutoff;
        // A smaller number is not a time in this century.
        let inserted = outbox.inserted_us().map(|us| {
            format!("case when {us} >= 1e15 then {us} < extract(epoch from {cutoff}) * 1000000 end")
        });
        let committed = self.tracks_commits.then(|| format!("pg_xact_commit_timestamp(o.xmin) < {cutoff}"));
        let ended = self
            .keeps_history
            .then(|| format!("{} < (select postrider.ended_below({cutoff}))", full_xid("o.xmin")));
        let evidence = [inserted, committed, ended, Some("true".to_owned())];
        format!("coalesce({})", comma_list(evidence.into_iter().flatten()))
    }

    /// An SQL expression for the time by which `--since` selects the old row `o`. A withdrawn timer has no due time.
    fn event_time(&self, outbox: &Outbox) -> String {
        // Reading a time from text would need a helper function, and such a table is pruned by its commit times.
        let time = outbox.time().filter(|time| !time.contains("pg_temp."));
        let time = time.unwrap_or_else(|| "pg_xact_commit_timestamp(o.xmin)".to_owned());
        let due = outbox.due_time().unwrap_or_else(|| "null::timestamptz".to_owned());
        format!("greatest(({time})::timestamptz, case when {due} < {} then {due} end)", self.cutoff)
    }

    /// A query for the old rows. Its first row counts those that are `deletable`, `recent`, `waiting` for a relay, `quarantined`,
    /// `filtered` and `undecided`. With `lists_batches`, up to [`BATCHES_MAX`] further rows are each a [`Batch`] of the deletable ones.
    pub(super) fn search(&self, table: &TableName, conditions: &Conditions, lists_batches: bool) -> String {
        let Conditions { old, written, passed, quarantined, unsent: Unsent { filtered, undecided, .. } } =
            conditions;
        let old = self.searchable(old);
        let is_ordered = |name: &str| {
            name.starts_with("timestamp") || ["date", "integer", "bigint", "numeric"].contains(&name)
        };
        let time = if self.is_partitioned && self.time.as_deref().is_some_and(is_ordered) {
            format!("o.{}", self.column)
        } else {
            "null::integer".to_owned()
        };
        let limit = if lists_batches { BATCHES_MAX } else { 0 };
        format!(
            "with pages as materialized (
               select relation, place[0]::bigint as page, min(time) as earliest, max(time) as latest,
                 min(place[1]::integer) filter (where state = 'deletable') as first_item,
                 max(place[1]::integer) filter (where state = 'deletable') as last_item,
                 count(*) filter (where state = 'deletable') as deletable, count(*) filter (where state = 'recent') as recent,
                 count(*) filter (where state = 'waiting') as waiting,
                 count(*) filter (where state = 'quarantined') as quarantined,
                 count(*) filter (where state = 'filtered') as filtered, count(*) filter (where state = 'undecided') as undecided
               from (select o.tableoid as relation, o.ctid::text::point as place, {time} as time,
                       case when not ({passed}) then 'waiting' when {quarantined} then 'quarantined'
                         when not ({written}) then 'recent' when {filtered} then 'filtered' when {undecided} then 'undecided'
                         else 'deletable' end as state
                     from {} o where {old} offset 0) o
               group by 1, 2)
             select null::oid as relation, 0::bigint as batch, null as pages, null as earliest, null as latest,
               sum(deletable)::bigint as deletable, sum(waiting)::bigint as waiting, sum(quarantined)::bigint as quarantined,
               sum(recent)::bigint as recent, sum(filtered)::bigint as filtered, sum(undecided)::bigint as undecided
             from pages
             union all
             (select relation, batch, string_agg(concat_ws(',', page, first_item, last_item), ' '),
                min(earliest)::text, max(latest)::text, null, null, null, null, null, null
              from (select *, (row_number() over (partition by relation order by page) - 1) / {BATCH_PAGES} as batch
                    from pages where deletable > 0) p
              group by 1, 2 limit {limit})
             order by relation nulls first, batch",
            self.from(table)
        )
    }

    /// A statement that deletes the rows of `batch` that meet `condition`, records how far it has pruned, and returns
    /// their number. The condition is needed because a row may have changed since the search, or another may have taken its
    /// place. Locked rows are skipped. `archive` is a statement that receives the deleted rows as `gone`.
    pub(super) fn delete(
        &self,
        outbox: &Outbox,
        batch: &Batch,
        condition: &str,
        archive: Option<&str>,
    ) -> String {
        let (table, Batch { relation, pages, times }) = (self.from(&outbox.name), batch);
        // A location is unique only within a partition. The times let the planner leave out the other partitions.
        let times = times.as_ref().map_or(String::new(), |(earliest, latest)| {
            format!(" and o.{} between {} and {}", self.column, literal(earliest), literal(latest))
        });
        let in_relation = format!("o.tableoid = {relation}::oid{times}");
        let archived = archive.map_or(String::new(), |insert| format!(", o.*), archived as ({insert}"));
        let (event_time, record) = if self.keeps_history {
            (
                self.event_time(outbox),
                format!(", postrider.record_pruned({}::oid, max(postrider_time))", outbox.oid),
            )
        } else {
            ("null".to_owned(), String::new())
        };
        format!(
            "with locked as materialized (
               select o.ctid as place from {table} o
               where o.ctid = any (array(
                   select format('(%s,%s)', split_part(page, ',', 1), item)::tid from string_to_table({}, ' ') page,
                     generate_series(split_part(page, ',', 2)::integer, split_part(page, ',', 3)::integer) item))
                 and {in_relation} and {condition}
               for update of o skip locked),
             gone as (
               delete from {table} o where o.ctid = any (array(select place from locked)) and {in_relation}
               returning {event_time} as postrider_time{archived})
             select count(*) as deleted{record} from gone",
            literal(pages)
        )
    }

    /// Excludes inheritance children, whose rows are not events.
    fn from(&self, table: &TableName) -> String {
        format!("{}{table}", if self.is_partitioned { "" } else { "only " })
    }
}

/// Extends the SQL condition `old`, which tests the event time of the row `o`, to its due time. A timer's event can then be
/// found and replayed after it was sent.
///
/// A row does not wait for its due time if that would not help a replay, or if the time never comes. It does not wait in a
/// daily partition either, because it would keep the partition.
pub(super) fn with_due_time(outbox: &Outbox, facts: &Facts, old: String) -> String {
    let Some(due) = outbox.due_time() else { return old };
    let mut cases = Vec::new();
    if facts.daily_partitions {
        cases.push(format!("when o.tableoid <> {}::oid then true", facts.default_partition));
    }
    cases.push(format!("when ({due} >= {}) is not true then true", facts.cutoff));
    let is_over = match outbox.id_text() {
        Some(id) => is_withdrawn(&id, &due, &outbox.written_time()),
        None => format!("{due} = 'infinity'"),
    };
    format!("{old} and case {} else {is_over} end", cases.join(" "))
}

/// An SQL condition that holds if no relay will send the timer of the row `o` at its due time. That is so in three cases:
///
/// - The application has cancelled or replaced it in time. The latest record decides, and a record of reuse shields the
///   rows that were written after it from earlier cancellations.
/// - An operator has cancelled it for every relay.
/// - It is never due and no longer pending, because an operator has sent or cancelled it.
///
/// In the first two cases, the record of the cancellation is kept until the outbox row has been deleted.
fn is_withdrawn(id: &str, due: &str, written: &str) -> String {
    // `offset 0` makes the planner use the index on the id, whatever the statistics say.
    let stored = format!(
        "select from (select slot, state, changed_by, replay_id, committed_at from postrider.quarantine
           where outbox_id = {id} offset 0) q"
    );
    format!(
        "coalesce((
           select not c.reused from postrider.cancellation c
           where hashtextextended(c.outbox_id, 0) between hashtextextended({id}, 0) and hashtextextended({id}, 0)
             and c.outbox_id = {id} and case when c.reused then (c.at > {written}) is not true else c.at < {due} end
           order by hashtextextended(c.outbox_id, 0) desc, c.number desc limit 1), false)
         or not exists ({stored} where q.state = {Scheduled}) and ({due} = 'infinity' or not exists (
           select from postrider.relay r where not exists (
             {stored} where q.slot = r.slot and q.state = {Cancelled} and q.changed_by is not null and q.replay_id is null
               and not exists (select from postrider.cancellation c
                 where c.outbox_id = {id} and c.reused and c.at > q.committed_at))))"
    )
}

/// Returns an INSERT that copies the rows of the query `gone` to `prune.archive_table`, as part of the statement that
/// deletes them. Fails if the archive lacks one of the columns.
pub(super) async fn archive_statement(
    admin: &Admin,
    outbox: &Outbox,
    name: &TableName,
) -> Result<String, Error> {
    let Some(archive) = source::outbox(admin, name, &Columns::default()).await? else {
        let what = format!("the archive table {name} does not exist");
        let create = format!("create table {name} (like {})", outbox.name);
        let why = "prune.archive_table names it";
        let schema = "select from pg_namespace where nspname = $1";
        let has_schema =
            admin.exists("find the archive table", Operation::Relay, schema, &[&name.schema]).await?;
        let create_schema = (!has_schema).then(|| format!("create schema {}", quoted(&name.schema)));
        return Err(FatalProblem::new(Reason::NoTable, what, why).fixes(create_schema).fix(create).into());
    };
    let columns = outbox.columns.iter().map(|column| &column.name);
    if let Some(missing) = columns.clone().find(|wanted| archive.find_column(wanted).is_none()) {
        let what = format!("the archive table {name} has no column {missing:?}");
        let why = format!("its values would be lost; add the column as it is defined in {}", outbox.name);
        return Err(FatalProblem::new(Reason::MissingColumn, what, why).into());
    }
    let columns = comma_list(columns.map(|name| double_quoted(name)));
    Ok(format!("insert into {name} ({columns}) overriding system value select {columns} from gone"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(time: Option<&str>) -> Facts {
        Facts {
            time: time.map(str::to_owned),
            column: "at".to_owned(),
            cutoff: "T".to_owned(),
            ..Facts::default()
        }
    }

    #[test]
    fn age_comes_from_the_column_or_the_commit_timestamp() {
        let table = TableName::default_outbox();
        let retention = Retention {
            older_than: Duration::from_secs(60),
            kept_from_us: None,
            unchecked: Unchecked::default(),
            id: "id".to_owned(),
            occurred_at: "at".to_owned(),
        };
        let old = |facts: Facts| facts.old(&table, &retention).map_err(|error| error.to_string());
        for (time, expected) in [
            ("timestamp with time zone", "o.at < T"),
            ("timestamp without time zone", "o.at < (T at time zone 'UTC')"),
            ("date", "o.at < (T at time zone 'UTC')::date"),
        ] {
            assert_eq!(old(facts(Some(time))).as_deref(), Ok(expected));
        }
        let tracked = Facts { tracks_commits: true, ..facts(Some("text")) };
        assert_eq!(old(tracked).as_deref(), Ok("pg_xact_commit_timestamp(o.xmin) < T"));
        let error = old(facts(None)).expect_err("no age");
        assert!(error.contains("outbox.occurred_at") && error.contains("track_commit_timestamp"), "{error}");
    }

    #[test]
    fn the_search_locks_and_deletes_nothing() {
        let search = facts(None).search(&TableName::default_outbox(), &Conditions::default(), true);
        assert!(!search.contains("delete ") && !search.contains("for update"));
        assert!(search.contains("from only postrider.outbox o"));
    }
}
