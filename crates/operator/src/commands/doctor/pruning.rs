//! Warns about an outbox table from which nothing deletes old rows.

use postrider_config::Config;
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::{Admin, Error, Marking, RelayTarget, TableName, prune};

use super::finding::{Finding, Level};
use super::list::Code;

/// Counts the rows that were inserted into the table $1.$2 and deleted from it. It needs no privilege on the table.
const ACTIVITY: &str = "
select sum(pg_stat_get_tuples_inserted(part))::bigint as inserted, sum(pg_stat_get_tuples_deleted(part))::bigint as deleted
from pg_class c join pg_namespace n on n.oid = c.relnamespace,
  lateral (select c.oid union select relid::oid from pg_partition_tree(c.oid)) parts (part)
where n.nspname = $1 and c.relname = $2 group by c.oid";

pub(super) async fn check(admin: &Admin, target: &RelayTarget, config: &Config) -> Vec<Finding> {
    let mut findings = Vec::new();
    if config.prune.older_than.is_some() || target.marking == Some(Marking::Delete) {
        return findings;
    }
    for table in target.tables() {
        // The cause of an error is reported by another check.
        if only_grows(admin, target, table).await.unwrap_or(false) {
            let what = format!("nothing prunes {table}");
            let why = "it grows until the disk is full; choose a retention period for prune.older_than, or for a daily \
                postrider prune, whose first run ends this warning";
            let finding = Finding::postgres(Code::NotPruned, Level::Warning, what, why);
            findings.push(finding.fix("set prune.older_than = \"7d\""));
        }
    }
    findings
}

async fn only_grows(admin: &Admin, target: &RelayTarget, table: &TableName) -> Result<bool, Error> {
    let rows = admin
        .query("read the statistics", Operation::Relay, ACTIVITY, &[&table.schema, &table.table])
        .await?;
    let Some(row) = rows.first() else { return Ok(false) };
    let (inserted, deleted): (i64, i64) = (row.get("inserted"), row.get("deleted"));
    // The application may delete the rows itself. An occasional erasure does not count as that.
    let has_own_cleanup = deleted > inserted / 10;
    let is_unused = target.reads_messages && inserted == 0;
    Ok(!has_own_cleanup && !is_unused && !prune::has_run(admin, table).await?)
}
