//! Collects what the database knows about some events, for `postrider find` and `postrider verify`.
//!
//! A row counts as passed under the rule by which it is pruned ([`postrider_postgres::prune::delivered`]), applied to one
//! relay. The quarantine is read afterwards, so it has the row of every passed event that was not delivered.

mod outstanding;
pub mod scan;

use std::collections::BTreeMap;

use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::marking::row::key::{TableKey, has_receipts};
use postrider_postgres::marking::row::mark::Mark;
use postrider_postgres::marking::skipped::{
    has_dropped_receipts, may_be_given_up, may_be_skipped, may_have_changed,
};
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::preflight::coverage::full_xid;
use postrider_postgres::sql::quote::text_array;
use postrider_postgres::sql::state::RowState::Delivered;
use postrider_postgres::{Admin, Error, FatalProblem, Gap, RelayTarget, preflight, prune};
use postrider_relay::{Columns, Role};
use tokio_postgres::Row;

use crate::events::stored::{StoredEvent, stored_events};
use crate::events::{EventFilter, OutboxRow, last_rows, searchable_outboxes, unix_us};
use crate::running_relay::Outstanding;
use crate::running_relay::has_active_relay;

const WHAT: &str = "look for the events";

/// What the relay's position proves about an outbox row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RowProof {
    /// The relay has delivered the event or stored it in the quarantine table.
    Passed,
    /// The row is marked as published, or has a receipt.
    Marked,
    /// The relay marks rows and has passed this one, but has no receipt for it.
    Unmarked,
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
    pub(crate) may_have_changed: bool,
    /// The value of the column `insert_order`, which is the time of the insert in microseconds since the Unix epoch. It
    /// is `None` if the table lacks that column.
    pub inserted_us: Option<i64>,
}

impl FoundRow {
    /// Whether the application has cancelled the event before this due time.
    pub(crate) fn is_cancelled_before(&self, due_us: Option<i64>) -> bool {
        self.cancelled_us.zip(due_us).is_some_and(|(cancelled_us, due_us)| cancelled_us < due_us)
    }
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
pub fn cancelled_us(outbox: &Outbox) -> String {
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
    preflight::require_set_up(admin).await?;
    let outboxes = searchable_outboxes(admin, target, columns, filter).await?;
    let evidence = Evidence::read(admin, target, &outboxes).await?;
    let judge = |row: OutboxRow, result: &Row| {
        on_row(&row, result.get("now_us"));
        evidence.judge(row, result)
    };
    let more = |outbox: &Outbox| evidence.columns(outbox);
    let mut rows = last_rows(admin, &outboxes, columns, filter, limit, more, judge).await?;
    if evidence.is_active {
        Box::pin(outstanding::pass_others(admin, target, &mut rows, ask_relay)).await?;
    }
    let stored = stored_events(admin, target.slot(), &filter.stored_condition(), limit).await?;
    if stored.len() + rows.len() < filter.ids.len().min(limit as usize) {
        outboxes.iter().try_for_each(|outbox| filter.check_ids(outbox))?;
    }
    evidence.complete(admin, rows, stored).await
}

/// How far one relay had come when a search began.
struct Evidence {
    slot: String,
    is_active: bool,
    /// Why the relay's position proves nothing.
    problem: Option<FatalProblem>,
    /// For the OID of each table, the SQL condition that the relay has passed the row `o`.
    passed: BTreeMap<u32, String>,
    /// For the OID of each table, the result of [`mark_evidence`].
    marks: BTreeMap<u32, String>,
    gaps: Vec<Gap>,
}

impl Evidence {
    /// Waits a few seconds for a relay that is running but behind.
    async fn read(admin: &Admin, target: &RelayTarget, outboxes: &[Outbox]) -> Result<Self, Error> {
        let is_active = has_active_relay(admin, target).await?;
        let limits = prune::own_limits(admin, target, is_active).await?;
        let (mut passed, mut marks) = (BTreeMap::new(), BTreeMap::new());
        for outbox in outboxes {
            marks.insert(outbox.oid, mark_evidence(admin, target, outbox).await?);
            if let Ok(limits) = &limits {
                passed.insert(outbox.oid, limits.passed_rows(admin, outbox).await?.condition);
            }
        }
        let gaps = preflight::inspect(admin, target).await?.gaps();
        Ok(Self { slot: target.slot().to_owned(), is_active, problem: limits.err(), passed, marks, gaps })
    }

    /// The select list that [`Self::judge`] expects, for the row `o`.
    fn columns(&self, outbox: &Outbox) -> String {
        let passed = self.passed.get(&outbox.oid).map_or("false", String::as_str);
        format!(
            "{} as is_marked, {passed} as passed, {} as xid, o.tableoid as relation, {} as cancelled_us,
             {} as may_be_skipped, {} as may_have_changed, ({})::bigint as inserted_us, {} as now_us",
            self.marks[&outbox.oid],
            full_xid("o.xmin"),
            cancelled_us(outbox),
            may_be_skipped(&self.slot, outbox),
            may_have_changed(&self.slot, outbox),
            outbox.inserted_us().unwrap_or_else(|| "null".to_owned()),
            unix_us("now()")
        )
    }

    fn judge(&self, row: OutboxRow, result: &Row) -> FoundRow {
        let (xid, relation) = (result.get("xid"), result.get("relation"));
        let is_marked = result.get::<_, Option<bool>>("is_marked");
        let proof = match (&self.problem, gap_of(&self.gaps, relation, xid)) {
            (Some(problem), _) => RowProof::Unusable(problem.clone()),
            (_, Some(gap)) => RowProof::Gap(gap.clone()),
            _ if is_marked == Some(true) => RowProof::Marked,
            _ if result.get("may_be_skipped") => RowProof::Skipped,
            _ if is_marked == Some(false) && result.get("passed") => RowProof::Unmarked,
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
    }

    /// Adds the quarantine rows that may belong to `rows` to those in `stored`.
    async fn complete(
        &self,
        admin: &Admin,
        rows: Vec<FoundRow>,
        mut stored: Vec<StoredEvent>,
    ) -> Result<FoundEvents, Error> {
        let ids = text_array(rows.iter().filter_map(|found| found.id.as_ref()));
        let related =
            format!("q.outbox_id = any ({ids}) or q.outbox_id is null and q.message_id = any ({ids})");
        stored.extend(stored_events(admin, &self.slot, &related, u32::MAX).await?);
        stored.sort_by_key(|row| row.event.position);
        stored.dedup_by_key(|row| row.event.position);
        let now = admin.query(WHAT, Operation::Operate, &format!("select {}", unix_us("now()")), &[]).await?;
        Ok(FoundEvents { rows, stored, is_active: self.is_active, now_us: now[0].get(0) })
    }
}

/// An SQL expression that is true if a mark or a receipt shows that the row `o` was sent, and false if the row has neither
/// and the relay does not store its event. It is null if the marks prove nothing.
async fn mark_evidence(admin: &Admin, target: &RelayTarget, outbox: &Outbox) -> Result<String, Error> {
    let Some(Ok(mark)) = target.marking.as_ref().map(|marking| Mark::find(outbox, marking)) else {
        return Ok("null::boolean".to_owned());
    };
    let slot = target.slot();
    let by_mark =
        format!("when {} then nullif(not {}, false)", mark.is_marked, may_be_given_up(slot, outbox));
    if has_receipts(admin, "select").await?
        && let Some(key) = TableKey::find(admin, target, outbox).await?
        && (key.is_unique || has_dropped_receipts(admin, slot).await?)
    {
        return Ok(format!(
            "case when {} then true {by_mark} when {} and not {} then false end",
            key.has_receipt(slot),
            mark.is_unmarked,
            key.is_tracked(slot)
        ));
    }
    // With such a filter, every marked row would otherwise count as filtered.
    Ok(if target.has_filter_on_mark() { format!("case {by_mark} end") } else { "null::boolean".to_owned() })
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
