//! Brings in the rows for which the relay has not seen a key: those that an operator has given up unread, and those whose
//! events it read before it kept receipts.
//!
//! The keys come from the table, so they have no hash. Their rows are therefore marked only once the relays have passed them,
//! and only if they match the filter.

use postrider_relay::Role;

use super::receipts::{BATCH, RECEIPTS_MAX};
use super::table::Table;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::coverage::full_xid;
use crate::prune::retry::retry_while_locked;
use crate::prune::selection::marked_column;
use crate::prune::skipped::history::{History, Marks, Range};
use crate::prune::skipped::undecided_rows;
use crate::source::backfill::records::Records;
use crate::sql::quote::literal;
use crate::sql::state::FINAL;
use crate::sql::target::RelayTarget;

const ADOPT: &str = "match the stored events with their rows";

/// Whether [`issue_receipts`] has something to do.
pub(super) fn is_due(history: &History, target: &RelayTarget) -> bool {
    has_new_mark(history, target) || !history.newly_given_up().is_empty()
}

fn has_new_mark(history: &History, target: &RelayTarget) -> bool {
    history.marks.as_ref().is_none_or(|marks| marks.column != marked_column(target))
}

/// Writes receipts for the unmarked rows that `history` shows to be finished. It reads the tables once for each decision of
/// an operator, and once when the mark changes.
pub(super) async fn issue_receipts(
    admin: &Admin,
    target: &RelayTarget,
    tables: &[Table<'_>],
    history: &History,
) -> Result<(), Error> {
    let (slot, ranges, is_new) = (target.slot(), history.newly_given_up(), has_new_mark(history, target));
    let is_unfiltered = history.selection.as_ref().is_some_and(|selection| selection.only.is_empty());
    for table in tables {
        let Some(key) = table.unique_key() else { continue };
        let finished = if history.marks.is_none() {
            // The rows that the earlier release was about to mark.
            undecided_rows(admin, slot, &table.outbox)
                .await?
                .map_or_else(|| "true".to_owned(), |rows| format!("not {rows}"))
        } else if is_new && is_unfiltered && !history.has_undecided_rows() {
            // The relay has never left out a row.
            "true".to_owned()
        } else if ranges.is_empty() {
            continue;
        } else {
            ranges.iter().map(|range| contains_row(range)).collect::<Vec<_>>().join(" or ")
        };
        let insert = format!(
            "insert into postrider.receipt (slot, retry_at, row_key)
             select $1, now(), {} from {} o where {} and ({finished}) and not {} limit {}",
            key.of_row(),
            table.outbox.from(),
            table.mark.is_unmarked,
            key.is_tracked(slot),
            RECEIPTS_MAX / 2
        );
        table.query(&insert, &[slot]).await?;
    }
    History::update(admin, slot, |now| {
        for range in &mut now.ranges {
            range.closed |= ranges.contains(&&*range);
        }
        if is_new {
            now.marks = Some(Marks { column: marked_column(target), ..Marks::default() });
        }
    })
    .await
}

/// An SQL condition that holds if a transaction of `range` has written the row `o`.
fn contains_row(range: &Range) -> String {
    let xid = full_xid("o.xmin");
    let mut terms = vec![format!("{xid} < {}", range.to)];
    terms.extend((range.from > 0).then(|| format!("{xid} >= {}", range.from)));
    terms.extend(range.relation.map(|oid| format!("o.tableoid = {oid}")));
    terms.extend(
        range
            .cluster
            .as_deref()
            .map(|id| format!("(select system_identifier::text from pg_control_system()) = {}", literal(id))),
    );
    terms.join(" and ")
}

/// Finds the rows of the stored events that have no key, by their ids. An event that fits several rows is left alone.
pub(super) async fn adopt_stored_events(
    admin: &Admin,
    target: &RelayTarget,
    tables: &[Table<'_>],
) -> Result<(), Error> {
    let slot = target.slot();
    // A decision outlives `slot forget`, which deletes its receipt. The new relay's backfill omits the row.
    let lacks_key = format!(
        "q.slot = $1 and q.row_key is null and q.replay_id is null
         and (q.state not in {FINAL} or $2::boolean or q.changed_at < (select created_at from postrider.relay where slot = $1))"
    );
    let is_new =
        History::read(admin, slot).await?.is_some_and(|history| has_new_mark(&history, target)).to_string();
    let any = format!("select from postrider.quarantine q where {lacks_key} limit 1");
    if retry_while_locked(admin, ADOPT, &any, &[slot, &is_new]).await?.is_empty() {
        return Ok(());
    }
    let Some(records) = Records::of(admin, target).await? else { return Ok(()) };
    let matches = tables.iter().filter_map(|table| {
        let (outbox, key) = (&table.outbox, table.unique_key()?);
        Some(format!(
            "select q.*, {} as row_key from {} o, lateral (
               select q.commit_lsn, q.index {} and {lacks_key} and (q.aggregate_id <> ({})::text) is not true) q
             where {}",
            key.of_row(), outbox.from(), records.of_row(outbox)?, outbox.part_value(Role::AggregateId), table.mark.is_unmarked
        ))
    });
    let Some(matches) = matches.reduce(|all, one| format!("{all} union all {one}")) else { return Ok(()) };
    let batches = format!(
        "select jsonb_agg(m)::text from (
           select commit_lsn, index, jsonb_agg(row_key) -> 0 as row_key, row_number() over () / {BATCH} as batch
           from ({matches}) m group by 1, 2 having count(*) = 1) m
         group by batch"
    );
    for batch in tables[0].query(&batches, &[slot, &is_new]).await? {
        // Each task and each decision takes the same lock. One message is one transaction.
        let adopt = format!(
            "begin execute {} using {}::text, {}::text; end",
            literal(include_str!("catch_up/adopt.sql")),
            literal(slot),
            literal(batch.get(0))
        );
        let statements = format!(
            "select from postrider.relay where slot = {} for update; do {}",
            literal(slot),
            literal(&adopt)
        );
        admin.batch(ADOPT, Operation::Relay, &statements).await?;
    }
    Ok(())
}
