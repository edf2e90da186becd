//! Checks for `doctor` that a table can be pruned as configured, without reading its rows.

use postrider_relay::EpochUnit;

use super::old_rows::{FACTS, Facts, Retention};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::source::backfill::outbox_table::Outbox;
use crate::sql::target::RelayTarget;

/// Fails if the age of the rows is unknown or the archive does not fit. Returns whether the table has daily partitions.
pub(crate) async fn check_prunable(
    admin: &Admin,
    target: &RelayTarget,
    outbox: &Outbox,
    retention: &Retention,
) -> Result<bool, Error> {
    let table = &outbox.name;
    let parameters = [&table.schema, &table.table, EpochUnit::split(&retention.occurred_at).0];
    let rows = admin.query("inspect the outbox", Operation::Relay, FACTS, &parameters).await?;
    let Some(facts) = rows.first().map(Facts::of) else { return Ok(false) };
    facts.old(table, retention)?;
    if let Some(archive) = target.archive() {
        admin.archive_statement(outbox, archive).await?;
    }
    Ok(facts.daily_partitions)
}
