//! Finds out which days the outbox's daily partitions cover.

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::sql::target::{RelayTarget, TableName};

/// Returns the default partition's name and size if the outbox has daily partitions, but none for tomorrow.
const UNPREPARED: &str = include_str!("partitions/unprepared.sql");

/// Returns a warning if tomorrow's rows would go to the default partition. It reads only the catalog.
pub async fn check_partitions(admin: &Admin, target: &RelayTarget) -> Result<Option<FatalProblem>, Error> {
    if !target.tables().contains(&TableName::default_outbox()) {
        return Ok(None);
    }
    let rows = admin.query("look for the daily partitions", Operation::Relay, UNPREPARED, &[]).await?;
    Ok(rows.first().map(|row| {
        let (name, size): (&str, &str) = (row.get("name"), row.get("size"));
        let why = format!(
            "new rows go to {name} ({size}), from which they have to be deleted one by one; pruning creates the partitions"
        );
        FatalProblem::new(Reason::NoTable, "postrider.outbox has no partition for tomorrow", why)
            .fix("set prune.older_than = \"7d\"")
    }))
}

/// Returns the day of the oldest daily partition, such as `2026-01-31`. The timers of earlier days have been dropped.
pub async fn oldest_partition(admin: &Admin, target: &RelayTarget) -> Result<Option<String>, Error> {
    if !target.tables().contains(&TableName::default_outbox()) {
        return Ok(None);
    }
    let statement = include_str!("partitions/oldest.sql");
    let rows = admin.query("look for the daily partitions", Operation::Operate, statement, &[]).await?;
    Ok(rows.first().and_then(|row| row.get("day")))
}
