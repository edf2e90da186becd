//! Brings in the rows for which the relay has not seen a key: those that an operator has given up unread, and those whose
//! events it read before it kept receipts.
//!
//! The keys come from the table, and not from events. Their rows are therefore marked only once the relays have passed them,
//! and only if they match the filter.

use super::history::{History, MarkingRecord, Range};
use super::receipts::RECEIPTS_MAX;
use super::selection::{has_new_mark, marked_column};
use super::skipped::undecided_rows;
use super::table::Table;
use crate::connect::admin::Admin;
use crate::connect::encoding::Encoding;
use crate::error::Error;
use crate::preflight::coverage::full_xid;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

/// Whether [`issue_receipts`] has something to do.
pub(super) fn is_due(history: &History, target: &RelayTarget) -> bool {
    has_new_mark(history, target) || !history.newly_given_up().is_empty()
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
    for table in tables {
        let Some(key) = table.unique_key() else { continue };
        let Some(finished) = finished_rows(table, history).await? else { continue };
        // `slot advance` may have given up a row that is too large to print, and other encodings may not convert to UTF-8.
        let can_hash = admin.0.encoding != Encoding::Other && ranges.iter().all(|range| range.from == 0);
        let row_key = if can_hash { key.of_row_with_hash() } else { key.of_row() };
        let insert = format!(
            "insert into postrider.receipt (slot, retry_at, row_key)
             select $1, now(), {row_key} from {} o where {} and ({finished}) and not {} limit {}",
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
            now.marking = Some(MarkingRecord { column: marked_column(target), ..MarkingRecord::default() });
        }
    })
    .await
}

/// An SQL condition for the rows that `history` shows to be finished, or `None` if there are none.
async fn finished_rows(table: &Table<'_>, history: &History) -> Result<Option<String>, Error> {
    // After an upgrade, these are the rows that the earlier release was about to mark.
    if history.marking.is_none() {
        let undecided = undecided_rows(table.admin, table.target.slot(), &table.outbox).await?;
        return Ok(Some(undecided.map_or_else(|| "true".to_owned(), |rows| format!("not {rows}"))));
    }
    // A new mark applies to all earlier rows if the relay has never left one out.
    let is_unfiltered = history.selection.as_ref().is_some_and(|selection| selection.only.is_empty());
    if has_new_mark(history, table.target) && is_unfiltered && !history.has_undecided_rows() {
        return Ok(Some("true".to_owned()));
    }
    Ok(history
        .newly_given_up()
        .into_iter()
        .map(contains_row)
        .reduce(|all, range| format!("{all} or {range}")))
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
