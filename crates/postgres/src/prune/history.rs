//! What the database remembers for pruning and about it: when transactions ended, and how far each table has been pruned.
//!
//! The schema of a release before 0.14.0 remembers neither.

use tokio_postgres::types::Type;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::has_own_table;
use crate::sql::target::{RelayTarget, TableName};

/// A lost record only keeps some rows for longer, so the commit waits for no standby.
const RECORD_TIME: &str = "select postrider.record_time(), set_config('synchronous_commit', 'off', true)";

/// Reads the time of the latest event that was pruned from the tables $1, unless that is before $2.
const PRUNED_UNTIL: &str = r#"
select to_char(max(p.latest) at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as latest
from unnest($1) t (name)
join postrider.pruned p on p.outbox = t.name or p.relation = postrider.find_table(t.name)
where p.latest >= $2::timestamptz and isfinite(p.latest)"#;

const HAS_RUN: &str =
    "select from postrider.pruned p where p.outbox = $1 or p.relation = postrider.find_table($1)";

/// Records which transactions have ended by now, so that their rows count as old after the retention period.
pub async fn record_time(admin: &Admin) -> Result<(), Error> {
    if has_own_table(admin, "clock").await? {
        admin.query("record the time", Operation::Relay, RECORD_TIME, &[]).await?;
    }
    Ok(())
}

/// Returns the time of the latest pruned event, if the target's tables have lost an event of the period that begins at `since`.
pub async fn pruned_until(admin: &Admin, target: &RelayTarget, since: &str) -> Result<Option<String>, Error> {
    if !has_own_table(admin, "pruned").await? {
        return Ok(None);
    }
    let tables: Vec<String> = target.tables().iter().map(ToString::to_string).collect();
    let parameters: [Parameter<'_>; 2] = [(&tables, Type::TEXT_ARRAY), (&since, Type::TEXT)];
    let what = "read how far the outbox is pruned";
    let rows = admin.query_within(what, Operation::Operate, QUERY_TIMEOUT, PRUNED_UNTIL, &parameters).await?;
    Ok(rows.first().and_then(|row| row.get("latest")))
}

/// Whether the table has ever been pruned, even if no row was old enough.
pub async fn has_run(admin: &Admin, table: &TableName) -> Result<bool, Error> {
    let (what, name) = ("read how far the outbox is pruned", table.to_string());
    Ok(has_own_table(admin, "pruned").await?
        && admin.exists(what, Operation::Relay, HAS_RUN, &[&name]).await?)
}

/// Makes [`has_run`] true.
pub(super) async fn record_run(admin: &Admin, table: &TableName) -> Result<(), Error> {
    if has_own_table(admin, "pruned").await? {
        let statement = format!(
            "select postrider.record_pruned(postrider.find_table($1), '-infinity'), set_config('synchronous_commit', 'off', true)
             where not exists ({HAS_RUN})"
        );
        admin.query("record the pruning", Operation::Relay, &statement, &[&table.to_string()]).await?;
    }
    Ok(())
}
