//! The backfill of a polling relay: rows are copied into `postrider.captured` and delivered like any other event.

use postrider_relay::internal::COPY_MARKER;

use super::COPY_ROWS;
use super::order;
use super::outbox_table::{Column, Outbox};
use super::selection::Selection;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight;
use crate::preflight::source_kind::Source;
use crate::source::backfill::{run_copy, update_copies};
use crate::sql::quote::{comma_list, literal};
use crate::sql::target::RelayTarget;

/// Copies the selected rows ahead of the later events that no relay has read yet, and closes the gaps.
///
/// The caller must have locked the relay's row in the open transaction before it made the selection.
pub(crate) async fn capture_rows(
    admin: &Admin,
    target: &RelayTarget,
    selection: &Selection,
) -> Result<u64, Error> {
    let slot = literal(target.slot());
    admin.query(COPY_ROWS, Operation::Backfill, include_str!("lock_poller.sql"), &[target.slot()]).await?;
    let start = preflight::end_of(admin, Source::Polling, target.slot()).await?.0;

    let copies: Vec<String> = selection.outboxes.iter().map(|outbox| select_copies(&slot, outbox)).collect();
    let copy = format!(
        "with e as materialized ({})
         insert into postrider.captured (slot, outbox, columns, cells)
         select {slot}, c.outbox, c.columns, c.cells from ({}) c (number, outbox, columns, cells) order by c.number",
        order::in_order(&selection.outboxes, |outbox| selection.condition(outbox)),
        copies.join(" union all ")
    );
    let rows = run_copy(admin, &copy).await?;
    let place = "select postrider.place_copies($1, $2::bigint)";
    update_copies(admin, COPY_ROWS, place, &[target.slot(), &start.to_string()]).await?;
    Ok(rows)
}

/// Selects the rows of one table that the query `e` lists, in the form that the trigger stores, and marks
/// them as copies.
fn select_copies(slot: &str, outbox: &Outbox) -> String {
    let list = |item: fn(&Column) -> String| comma_list(outbox.columns.iter().map(item));
    format!(
        "select e.number, (select number from postrider.capture_triggers({slot}) where relation = {}::regclass),
           (select format('%s', row({}, '{COPY_MARKER}'::text, 16))), format('%s', row({}, true))
         from e join {} o on o.ctid = e.place and o.tableoid = e.relation where e.outbox = {}",
        literal(&outbox.name.to_string()),
        list(|column| format!("{}::text, {}", literal(&column.name), column.type_id)),
        list(Column::reference),
        outbox.from(),
        outbox.oid
    )
}
