//! Records which rows the settings select, because a row that was left out must not count as delivered when it is selected later.

use super::history::{History, MarkingRecord, Selection};
use super::row::key::has_receipts;
use super::row::mark::Mark;
use super::skipped::Skipped;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::prune::retry::{STATEMENT_LIMIT, retry_while_locked};
use crate::source;
use crate::sql::quote::{double_quoted, literal};
use crate::sql::target::{Marking, RelayTarget};

const WHAT: &str = "record which rows are selected";

/// The filters, and the values of a status column that are sent.
fn describe(target: &RelayTarget) -> Selection {
    let mut only: Vec<_> =
        target.filter_values().map(|(column, text)| (column.to_owned(), text.to_owned())).collect();
    only.sort_unstable();
    let values = match &target.marking {
        Some(Marking::Status { unpublished, .. }) => unpublished.as_slice(),
        _ => &[],
    };
    Selection { only, values: values.to_vec() }
}

/// Records the settings of a new relay, and the rows that it does not send. `skipped` is `None` if it has a backfill.
pub async fn record_set_up(
    admin: &Admin,
    target: &RelayTarget,
    skipped: Option<Skipped<'_>>,
) -> Result<(), Error> {
    let record = MarkingRecord {
        column: marked_column(target),
        since_set_up: target.marking.is_some(),
        lacks_route: false,
    };
    History::update(admin, target.slot(), |history| {
        (history.selection, history.marking) = (Some(describe(target)), Some(record.clone()));
    })
    .await?;
    if let Some(rows) = skipped {
        return rows.record(admin, target.slot()).await;
    }
    let Some(marking @ Marking::Status { column, published, .. }) = &target.marking else { return Ok(()) };
    for outbox in source::outboxes(admin, target, &target.mapping).await? {
        let left_out = format!(
            "select from {} o where ({}) is not true and o.{} is distinct from {} limit 1",
            outbox.from(),
            Mark::find(&outbox, marking)?.is_unmarked,
            double_quoted(column),
            literal(published)
        );
        if !admin.query_within(WHAT, Operation::Relay, STATEMENT_LIMIT, &left_out, &[]).await?.is_empty() {
            return Skipped::UpdatedLater.record(admin, target.slot()).await;
        }
    }
    Ok(())
}

/// Records the current settings. If they may select rows that the previous ones left out, the existing rows become undecided.
pub(super) async fn follow(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    let (slot, new) = (target.slot(), describe(target));
    let Some(history) = History::read(admin, slot).await? else { return Ok(()) };
    let left_out = match &history.selection {
        Some(old) if *old == new => return Ok(()),
        Some(old) => is_wider(old, &new).then_some(Skipped::Undecided),
        // A release before 0.7 may have filled this column, which must continue in a table without a key or an event time.
        None if matches!(&target.marking, Some(Marking::Fill(_))) && !history.has_given_up() => {
            Some(Skipped::Unrecorded)
        }
        None => Some(Skipped::Undecided),
    };
    if let Some(rows) = left_out {
        rows.record(admin, slot).await?;
    }
    // A receipt without a position was written whether or not its row matched the filter, which is applied only later.
    if history.selection.is_some_and(|old| has_wider_filter(&old, &new))
        && has_receipts(admin, "select,delete").await?
    {
        let delete = "delete from postrider.receipt where slot = $1 and commit_lsn = '0/0' and row_key ->> 'hash' is null";
        retry_while_locked(admin, WHAT, delete, &[slot]).await?;
    }
    History::update(admin, slot, |history| {
        history.selection = Some(new.clone());
        // An operator has given up only the rows that were selected at the time.
        for range in &mut history.ranges {
            range.closed |= left_out.is_some();
        }
    })
    .await
}

/// Records the start of a relay if its marking is off. Such a relay writes no receipts, so its delivered rows
/// look like those that it has left out.
pub async fn record_start_without_marks(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    if target.marking.is_some() {
        return Ok(());
    }
    let Some(History { selection: Some(old), marking: record, .. }) =
        History::read(admin, target.slot()).await?
    else {
        return Ok(());
    };
    if record != Some(MarkingRecord::default()) {
        History::update(admin, target.slot(), |history| history.marking = Some(MarkingRecord::default()))
            .await?;
    }
    if old.only == describe(target).only { Ok(()) } else { follow(admin, target).await }
}

/// Records whether the backfill of `init` is unfinished, and none of its rows is known to have reached a queue.
pub async fn record_unrouted_backfill(admin: &Admin, slot: &str, lacks_route: bool) -> Result<(), Error> {
    History::update(admin, slot, |history| history.set_lacks_route(lacks_route)).await
}

/// Fails after such a backfill. A relay that polls or recovers would send its rows again, drop them and mark them.
pub async fn check_no_unrouted_backfill(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    if target.marking.is_none() {
        return Ok(());
    }
    let record = History::read(admin, target.slot()).await?.and_then(|history| history.marking);
    if !record.is_some_and(|record| record.lacks_route) {
        return Ok(());
    }
    let what = "init has not finished, and none of the existing rows is known to have reached a queue";
    let why = "check the route and send them again, or give them up with postrider init --existing skip";
    Err(FatalProblem::new(Reason::ExistingRows, what, why).fix("postrider init --existing publish").into())
}

/// Whether `new` may select a row that `old` does not. An empty list restricts nothing.
fn is_wider(old: &Selection, new: &Selection) -> bool {
    let keeps_values = !new.values.is_empty() && new.values.iter().all(|value| old.values.contains(value));
    !(old.values.is_empty() || keeps_values) || has_wider_filter(old, new)
}

fn has_wider_filter(old: &Selection, new: &Selection) -> bool {
    !(old.only.is_empty() || old.only == new.only)
}

/// The value of [`MarkingRecord::column`] for the current settings.
pub(super) fn marked_column(target: &RelayTarget) -> Option<String> {
    target.marking.as_ref().map(|marking| marking.column().unwrap_or_default().to_owned())
}

/// Whether the relay has not written receipts for the configured mark before.
pub(super) fn has_new_mark(history: &History, target: &RelayTarget) -> bool {
    history.marking.as_ref().is_none_or(|record| record.column != marked_column(target))
}
