//! Collects what the database knows about some events, for `postrider find`, and records the skipped rows for it.
//!
//! A row counts as passed under the rule by which it is marked as published ([`crate::prune::delivered`]), applied to one
//! relay. The quarantine is read afterwards, so it has the row of every passed event that was not delivered.

mod outstanding;

use postrider_relay::{Columns, Role};

pub use self::outstanding::Outstanding;
use super::events::{EventFilter, OutboxRow, last_rows, searchable_outboxes, unix_us};
use super::replay::control::has_active_relay;
use super::stored_events::{StoredEvent, stored_events};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem};
use crate::preflight::coverage::full_xid;
use crate::preflight::coverage::gap::Gap;
use crate::preflight::schema_level::SchemaLevel;
use crate::source::backfill::outbox_table::Outbox;
use crate::sql::quote::{literal, text_array};
use crate::sql::state::RowState::Delivered;
use crate::sql::target::RelayTarget;
use crate::{preflight, prune};

/// What the relay's position proves about an outbox row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RowProof {
    /// The relay has delivered the event or stored it in the quarantine table.
    Passed,
    /// The relay has not acknowledged the row yet.
    NotPassed,
    /// The row is in this gap or after its start.
    Gap(Gap),
    /// The row may be older than the relay, or in a range that an operator has told it to skip.
    Skipped,
    /// The position proves nothing until this problem is fixed.
    Unusable(FatalProblem),
}

/// An outbox row and the evidence about its event.
#[derive(Clone, Debug)]
pub struct FoundRow {
    /// See [`OutboxRow::id`].
    pub id: Option<String>,
    /// See [`OutboxRow::time_us`].
    pub time_us: Option<i64>,
    /// The transaction that has written the row.
    xid: i64,
    /// The table or partition.
    relation: u32,
    /// What is known about its delivery.
    pub proof: RowProof,
    /// The time of the first cancellation that applies to its id, in microseconds since the Unix epoch.
    pub cancelled_us: Option<i64>,
    /// Whether the row may differ from the one that the relay read.
    pub may_have_changed: bool,
    /// The value of the column `insert_order`, which is the time of the insert in microseconds since the Unix epoch. It
    /// is `None` if the table lacks that column.
    pub inserted_us: Option<i64>,
}

/// The result of [`find_events`].
#[derive(Clone, Debug)]
pub struct FoundEvents {
    /// The rows that match.
    pub rows: Vec<FoundRow>,
    /// The quarantine rows that match the filter, and all that may belong to `rows`.
    pub stored: Vec<StoredEvent>,
    /// Whether a relay holds the slot or the lease.
    pub is_active: bool,
    /// The database's time in microseconds since the Unix epoch.
    pub now_us: i64,
}

/// An SQL expression for [`FoundRow::cancelled_us`].
pub(super) fn cancelled_us(outbox: &Outbox) -> String {
    let Some(id) = outbox.part(Role::Id) else { return "null::bigint".to_owned() };
    unix_us(&format!(
        "select min(c.at) from postrider.cancellation c where c.outbox_id = format('%s', {id}) and not c.reused
           and not exists (select from postrider.cancellation r
             where r.outbox_id = c.outbox_id and r.reused and r.number > c.number)"
    ))
}

/// Returns the last `limit` matching rows of the outbox and of the quarantine table. If a relay is running but
/// behind, this waits a few seconds for it, and then calls `ask_relay`.
///
/// The result has no payloads. `on_row` gets the content of each of its outbox rows, in the same order, with the database's
/// time in microseconds since the Unix epoch.
pub async fn find_events(
    admin: &Admin,
    target: &RelayTarget,
    columns: &Columns,
    filter: &EventFilter,
    limit: u32,
    mut on_row: impl FnMut(&OutboxRow, i64),
    ask_relay: impl AsyncFn() -> Option<Outstanding>,
) -> Result<FoundEvents, Error> {
    let (what, slot) = ("look for the events", target.slot());
    preflight::require_current_schema(admin).await?;
    let outboxes = searchable_outboxes(admin, target, columns, filter).await?;
    let is_active = has_active_relay(admin, target).await?;
    let limits = prune::own_limits(admin, target, is_active).await?;
    let mut passed = std::collections::BTreeMap::new();
    for outbox in &outboxes {
        if let Ok(limits) = &limits {
            passed.insert(outbox.oid, limits.passed_rows(admin, outbox).await?.condition);
        }
    }
    let gaps = preflight::inspect(admin, target).await?.gaps();

    let evidence = |outbox: &Outbox| {
        let passed = passed.get(&outbox.oid).map_or("false", String::as_str);
        format!(
            "{passed} as passed, {} as xid, o.tableoid as relation, {} as cancelled_us,
             {} as may_be_skipped, {} as may_have_changed, ({})::bigint as inserted_us, {} as now_us",
            full_xid("o.xmin"),
            cancelled_us(outbox),
            may_be_skipped(slot, outbox),
            may_have_changed(slot, outbox),
            outbox.inserted_us().unwrap_or_else(|| "null".to_owned()),
            unix_us("now()")
        )
    };
    let judge = |row: OutboxRow, result: &tokio_postgres::Row| {
        on_row(&row, result.get("now_us"));
        let (xid, relation) = (result.get("xid"), result.get("relation"));
        let proof = match (&limits, gap_of(&gaps, relation, xid)) {
            (Err(problem), _) => RowProof::Unusable(problem.clone()),
            (_, Some(gap)) => RowProof::Gap(gap.clone()),
            _ if result.get("may_be_skipped") => RowProof::Skipped,
            _ if result.get("passed") => RowProof::Passed,
            _ => RowProof::NotPassed,
        };
        FoundRow {
            id: row.id,
            time_us: row.time_us,
            xid,
            relation,
            proof,
            cancelled_us: result.get("cancelled_us"),
            may_have_changed: result.get("may_have_changed"),
            inserted_us: result.get("inserted_us"),
        }
    };
    let mut rows = last_rows(admin, &outboxes, columns, filter, limit, evidence, judge).await?;
    if is_active {
        Box::pin(outstanding::pass_others(admin, target, &mut rows, ask_relay)).await?;
    }
    let mut stored = stored_events(admin, slot, &filter.stored_condition(), limit).await?;
    if stored.len() + rows.len() < filter.ids.len().min(limit as usize) {
        outboxes.iter().try_for_each(|outbox| filter.check_ids(outbox))?;
    }
    let ids = text_array(rows.iter().filter_map(|found| found.id.as_ref()));
    let related = format!("q.outbox_id = any ({ids}) or q.outbox_id is null and q.message_id = any ({ids})");
    stored.extend(stored_events(admin, slot, &related, u32::MAX).await?);
    stored.sort_by_key(|row| row.event.position);
    stored.dedup_by_key(|row| row.event.position);
    let now = admin.query(what, Operation::Operate, &format!("select {}", unix_us("now()")), &[]).await?;
    Ok(FoundEvents { rows, stored, is_active, now_us: now[0].get(0) })
}

/// The gap that may contain a row which the transaction `xid` has written to `relation`.
fn gap_of(gaps: &[Gap], relation: u32, xid: i64) -> Option<&Gap> {
    gaps.iter().find(|gap| gap.relation.is_none_or(|oid| oid == relation) && xid >= gap.from.cast_signed())
}

/// Whether the slot has an undelivered or discarded row for this aggregate. A table without an id column allows no
/// closer match.
pub async fn has_stored_events(
    admin: &Admin,
    slot: &str,
    aggregate: &postrider_relay::AggregateKey,
) -> Result<bool, Error> {
    let filter = EventFilter { aggregates: vec![aggregate.clone()], ..EventFilter::default() };
    let term = format!("q.state <> {Delivered} and {}", filter.stored_condition());
    Ok(!stored_events(admin, slot, &term, 1).await?.is_empty())
}

/// Rows that an operator has chosen not to send. They are recorded so that `find` does not report them as delivered.
///
/// A range is recorded by transaction ids. An update or a table rewrite gives a row a later id, so a row beyond the range
/// is judged by its event time, or else by the table's statistics.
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
/// Release 0.1 did not record skipped ranges. A row that is older than the schema therefore counts as skipped, unless a
/// backfill has sent it or a recorded range covers it. The age of the schema is read from the catalog row of the column
/// `ctid`, which is written only when its table is created.
///
/// A restore gives the rows new transaction ids, which has these consequences:
///
/// - A range that was recorded while all tables were empty never matches, even if the new ids fall within it.
/// - If the range was recorded in another cluster, its transaction ids and table OID are ignored. It then matches every
///   restored row, and every row whose event time is at or before the end of the range.
/// - A range from release 0.3 does not name its cluster, so the lower bound of a range is never applied to a restored row.
fn may_be_skipped(slot: &str, outbox: &Outbox) -> String {
    format!(
        r#"exists (select from postrider.relay r, lateral (
             select * from jsonb_to_recordset(r.skipped) s
               (relation oid, "from" bigint, "to" bigint, at timestamptz, empty boolean, cluster text)
             union all
             select null, 0, {schema_xid}, null, r.skipped @> '[{{"relation": null, "from": 0}}]', null from pg_attribute a
             where r.existing_rows is null and a.attrelid = r.tableoid and a.attnum = -1) s,
             lateral (select s.cluster <> (select system_identifier::text from pg_control_system())) c (is_foreign)
           where r.slot = {} and s.empty is not true
             and (c.is_foreign or coalesce(s.relation, o.tableoid) = o.tableoid and ({xid} >= s.from or {is_restored}))
             and (case when c.is_foreign then {is_restored} else {xid} < s.to end
               or coalesce({time} <= coalesce(s.at, case when s.from = 0 then r.created_at end), {})))"#,
        literal(slot),
        may_have_changed(slot, outbox),
        is_restored = may_be_restored(),
        schema_xid = full_xid("a.xmin"),
        xid = full_xid("o.xmin"),
        time = event_time(outbox),
    )
}

/// An SQL condition that holds if the row `o` may have been updated or rewritten. It relies on the statistics, which show an
/// update only after some seconds, and none from before a crash, a promotion or the restore of a dump. A restored row
/// therefore also counts as changed.
fn may_have_changed(slot: &str, outbox: &Outbox) -> String {
    format!(
        "(pg_stat_get_tuples_updated(o.tableoid) > 0 or not current_setting('track_counts')::boolean
          or exists (select from postrider.table_history(o.tableoid) h where h.stored > h.created and h.stored >= {xid})
          or {}
          or greatest(pg_last_xact_replay_timestamp(), (select stats_reset from pg_stat_archiver))
            > coalesce({}, (select created_at from postrider.relay where slot = {}))) is true",
        may_be_restored(),
        event_time(outbox),
        literal(slot),
        xid = full_xid("o.xmin"),
    )
}

/// An SQL condition that holds if the row `o` is older than all indexes of its table. The restore of a dump loads the rows
/// before it creates the indexes.
fn may_be_restored() -> String {
    let (index, row) = (full_xid("x.xmin"), full_xid("o.xmin"));
    format!("(select min({index}) from pg_index x where x.indrelid = o.tableoid) >= {row}")
}

fn event_time(outbox: &Outbox) -> String {
    format!("({})::timestamptz", outbox.time().as_deref().unwrap_or("null"))
}
