//! Creates, drops and inspects the daily partitions of `sql/outbox_partitioned.sql`.

use tokio_postgres::Row;

use super::old_rows::Retention;
use super::retry::{STATEMENT_LIMIT, retry_after_conflict, retry_while_locked};
use crate::connect::admin::Admin;
use crate::connect::client::text_parameters;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::sql::quote::{comma_list, interval_text};
use crate::sql::target::{RelayTarget, TableName};

/// $3 is the time from which all rows are kept, in microseconds since the Unix epoch, or empty.
const DROP_PARTITION: &str = "
select dropped, events from postrider.drop_outbox_partition(
  greatest($1::interval, now() - (timestamptz 'epoch' + nullif($3, '')::bigint * interval '1 microsecond')), $2)";

/// Makes the function pass over the partitions with the OIDs $1. That of release 0.14.0 ignores the setting.
const KEEP: &str = "select set_config('postrider.kept_partitions', $1, true)";

/// Returns a row if one of the relations with the OIDs $1 no longer exists.
const IS_GONE: &str = "select from unnest($1::oid[]) kept (relation) where not exists (select from pg_class where oid = relation)";

const DROP: &str = "drop a partition of the outbox";

/// Returns the default partition's name and size if the outbox has daily partitions, but none for tomorrow.
const UNPREPARED: &str = "
select p.partdefid::regclass::text as name, coalesce(pg_size_pretty(pg_relation_size(p.partdefid)), 'dropped') as size
from pg_namespace n
join pg_class c on c.relnamespace = n.oid and c.relname = 'outbox'
join pg_partitioned_table p on p.partrelid = c.oid and p.partdefid <> 0
where n.nspname = 'postrider'
  and exists (select from pg_proc where pronamespace = n.oid and proname = 'create_outbox_partitions')
  and not exists (select from pg_class
    where relnamespace = n.oid and relname = ('outbox_' || to_char(current_date + 1, 'YYYYMMDD'))::name)";

/// Returns the day of the oldest partition, if the outbox has daily partitions and can hold timers.
const OLDEST_DAY: &str = r"
select regexp_replace(min(p.relname::text), '^outbox_(....)(..)', '\1-\2-') as day
from pg_namespace n
join pg_class c on c.relnamespace = n.oid and c.relname = 'outbox'
join pg_attribute a on a.attrelid = c.oid and a.attname = 'due_at'
join pg_inherits i on i.inhparent = c.oid
join pg_class p on p.oid = i.inhrelid and p.relname ~ '^outbox_[0-9]{8}$'
where n.nspname = 'postrider' and exists (select from pg_proc where pronamespace = n.oid and proname = 'drop_outbox_partition')";

/// Creates the daily partitions of the coming days.
pub(super) async fn create_partitions(admin: &Admin) -> Result<(), Error> {
    const WHAT: &str = "create the outbox's next partitions";
    /// Four steps are needed, and a few more if one of them has to be repeated.
    const STEPS_MAX: u32 = 10;
    for _ in 0..STEPS_MAX {
        let step = "select where postrider.advance_outbox_partitions()";
        if retry_while_locked(admin, WHAT, step, &[]).await?.is_empty() {
            break;
        }
    }
    Ok(())
}

/// Drops the old partitions that no relay needs. Returns their names and the number of their rows.
pub(super) async fn drop_partitions(
    admin: &Admin,
    target: &RelayTarget,
    retention: &Retention,
) -> Result<(Vec<String>, u64), Error> {
    let (mut names, mut rows) = (Vec::new(), 0);
    let age = interval_text(retention.older_than);
    let kept_from = retention.kept_from_us.into_iter().chain(retention.unchecked.from_us).min();
    let kept_from = kept_from.map_or_default(|us| us.max(0).to_string());
    let unchecked = &retention.unchecked.partitions;
    loop {
        let parameters = [age.as_str(), target.slot(), &kept_from];
        let found = if target.archive.is_some() {
            match drop_unless_needed(admin, &parameters, true, unchecked).await {
                Err(error) if error.is_conflict() => Vec::new(),
                found => found?,
            }
        } else if unchecked.is_empty() {
            retry_while_locked(admin, DROP, DROP_PARTITION, &parameters).await?
        } else {
            retry_after_conflict(|| drop_unless_needed(admin, &parameters, false, unchecked)).await?
        };
        let Some((name, events)) = found.first().and_then(|row| {
            Some((
                row.get::<_, Option<String>>("dropped")?,
                row.get::<_, Option<i64>>("events")?.cast_unsigned(),
            ))
        }) else {
            return Ok((names, rows));
        };
        names.push(name);
        rows += events;
    }
}

/// Drops the next partition that is not among `unchecked`. With `is_archived`, an earlier run must also have
/// moved all its rows to the archive.
async fn drop_unless_needed(
    admin: &Admin,
    parameters: &[&str],
    is_archived: bool,
    unchecked: &[u32],
) -> Result<Vec<Row>, Error> {
    admin.begin(DROP).await?;
    let attempt = async {
        let (typed, unchecked) = (text_parameters(parameters), format!("{{{}}}", comma_list(unchecked)));
        admin.query(DROP, Operation::Relay, KEEP, &[&unchecked]).await?;
        let mut found =
            admin.query_within(DROP, Operation::Relay, STATEMENT_LIMIT, DROP_PARTITION, &typed).await?;
        let is_needed = admin.exists(DROP, Operation::Relay, IS_GONE, &[&unchecked]).await?;
        found.retain(|row| !is_needed && (!is_archived || row.get::<_, Option<i64>>("events") == Some(0)));
        Ok::<_, Error>(found)
    };
    let found = attempt.await;
    let is_dropped = found.as_ref().is_ok_and(|rows| !rows.is_empty());
    let ended = admin.end(DROP, if is_dropped { "commit" } else { "rollback" }).await;
    found.and_then(|rows| ended.map(|()| rows))
}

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
    let rows = admin.query("look for the daily partitions", Operation::Operate, OLDEST_DAY, &[]).await?;
    Ok(rows.first().and_then(|row| row.get("day")))
}

#[cfg(test)]
mod tests {
    use crate::sql::schema;

    #[test]
    fn the_partitioned_outbox_has_the_standard_columns() {
        let partitioned = include_str!("../../../../sql/outbox_partitioned.sql");
        let columns: Vec<_> =
            schema::create_table("outbox").lines().filter(|l| l.starts_with("    ")).collect();
        assert_eq!(columns.len(), 17);
        for column in columns {
            let column = column.replace("id             uuid primary key", "id             uuid not null");
            // The last column has no comma before its comment.
            let definition = column.split("--").next().unwrap_or_default().trim_end();
            assert!(partitioned.contains(definition), "{column}");
        }
    }
}
