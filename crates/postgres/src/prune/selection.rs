//! Records which rows the settings select, because a row that was left out must not count as delivered when it is selected later.

use serde_json::json;

use super::retry::STATEMENT_LIMIT;
use super::skipped::Skipped;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::schema_level::SchemaLevel;
use crate::source;
use crate::source::backfill::mark::Mark;
use crate::sql::quote::{double_quoted, literal};
use crate::sql::target::{Marking, RelayTarget};

const WHAT: &str = "record which rows are selected";

/// The filters, and the values of a status column that are sent.
fn describe(target: &RelayTarget) -> String {
    let mut only: Vec<_> = target.filter_values().collect();
    only.sort_unstable();
    let values = match target.marking() {
        Some(Marking::Status { unpublished, .. }) => unpublished.as_slice(),
        _ => &[],
    };
    json!({"only": only, "values": values}).to_string()
}

/// Records the settings of a new relay's backfill, and whether it has left out rows that are not marked as published.
pub async fn record_first_selection(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    let Some(marking) = target.marking() else { return Ok(()) };
    store(admin, target).await?;
    let Marking::Status { column, published, .. } = marking else { return Ok(()) };
    for outbox in source::outboxes(admin, target, target.mapping()).await? {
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
    if SchemaLevel::read(admin).await? < SchemaLevel::SCHEDULING {
        return Ok(());
    }
    let (compare, selection) = (include_str!("selection/compare.sql"), describe(target));
    let changes = admin.query(WHAT, Operation::Relay, compare, &[target.slot(), &selection]).await?;
    let Some(change) = changes.first() else { return Ok(()) };
    if change.get("is_wider") {
        Skipped::Undecided.record(admin, target.slot()).await?;
    }
    store(admin, target).await
}

async fn store(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    let (statement, selection) = (include_str!("selection/store.sql"), describe(target));
    admin.execute_with(WHAT, Operation::Relay, statement, &[target.slot(), &selection]).await.map(drop)
}
