//! Cleans up the outbox while applications write and the relay runs. It deletes old rows and daily partitions, or fills
//! `outbox.published_at` so that an application's own cleanup job can delete them.
//!
//! A row is deleted or marked only if [`super::delivered`] shows that no relay needs it. Commits are compared by
//! transaction id, so no per-row state is needed and concurrent updates are safe.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use postrider_relay::RowFilter;
use serde::Serialize;
use tokio::time::sleep;
use tokio_postgres::Row;

use super::delivered::{Limits, published_xid, quarantined_rows};
use super::old_rows::{BATCHES_MAX, Batch, Conditions, Facts, Retention, archive_statement, with_due_time};
use crate::connect::admin::Admin;
use crate::connect::client::text_parameters;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason, mentions};
use crate::preflight::untrusted_code::Access;
use crate::source::backfill::outbox_table::Outbox;
use crate::source::backfill::selection::PublishedColumn;
use crate::sql::quote::{interval_text, quoted};
use crate::sql::target::{RelayTarget, TableName};
use crate::{preflight, source};

/// The result of pruning one table, or of a dry run. Serialized as an element of `prune --json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Pruned {
    /// The table.
    pub table: String,
    /// Rows deleted, including those in dropped partitions.
    pub rows: u64,
    /// Partitions dropped.
    pub partitions: Vec<String>,
    /// Old rows that stay, because a relay has not passed them or they may be in a gap.
    pub waiting: u64,
    /// Old rows that stay, because their events are in quarantine, undelivered.
    pub quarantined: u64,
    /// The problems that keep waiting rows until an operator acts, each with its fix.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub held_by: Vec<String>,
}

const PRUNE: &str = "prune the outbox";

/// Pruning yields to other lock holders, and it is harmless if a crash undoes a deletion.
const SETTINGS: &[&str] = &["lock_timeout = '1s'", "synchronous_commit = off"];

/// The timeout per statement. One statement may scan a whole partition.
const STATEMENT_LIMIT: Duration = Duration::from_secs(600);

/// The timeout of the search, which may scan the whole table.
const SEARCH_LIMIT: Duration = Duration::from_secs(6 * 3600);

/// The number of attempts for a statement that hits a lock timeout.
const TRIES: u32 = 20;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// How often a long run looks again for code of other roles, which takes about as long as deleting one batch.
const RECHECK_EVERY: Duration = Duration::from_secs(1);

const DROP_PARTITION: &str = "select dropped, events from postrider.drop_outbox_partition($1::interval, $2)";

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

const MARK: &str = "fill outbox.published_at";

/// Each batch is its own transaction, so that row locks are short.
const FETCH_BATCH: &str = "fetch 1000 from unmarked";

/// Deletes the old rows of one table, or only counts them if `dry_run` is set.
///
/// It deletes a batch of rows at a time, and pauses for as long as each batch took. For the table of
/// `sql/outbox_partitioned.sql` it drops whole partitions and creates those for the coming days.
/// `on_progress` receives the completed and total number of batches. Use a dedicated connection: session
/// settings are changed.
pub async fn outbox_prune(
    admin: &Admin,
    target: &RelayTarget,
    table: &TableName,
    retention: &Retention,
    limits: &Limits,
    dry_run: bool,
    on_progress: &mut (dyn FnMut(u64, u64) + Send),
) -> Result<Pruned, Error> {
    require_prunable_safely(admin, target, table, dry_run).await?;
    let pruned = prune_table(admin, target, table, retention, limits, dry_run, on_progress).await;
    pruned.map_err(|error| with_grants(error, table, target.archive(), &admin.0.server.user))
}

pub(super) async fn require_prunable_safely(
    admin: &Admin,
    target: &RelayTarget,
    table: &TableName,
    dry_run: bool,
) -> Result<(), Error> {
    preflight::require_trusted_code(admin, table, if dry_run { Access::Select } else { Access::Delete })
        .await?;
    match target.archive().filter(|_| !dry_run) {
        Some(archive) => preflight::require_trusted_code(admin, archive, Access::Insert).await,
        None => Ok(()),
    }
}

async fn prune_table(
    admin: &Admin,
    target: &RelayTarget,
    table: &TableName,
    retention: &Retention,
    limits: &Limits,
    dry_run: bool,
    on_progress: &mut (dyn FnMut(u64, u64) + Send),
) -> Result<Pruned, Error> {
    let facts = Facts::read(admin, table, retention).await?;
    let mut columns = target.mapping().clone();
    columns.id.column = retention.id.as_str().into();
    let Some((facts, outbox)) = facts.zip(source::outbox(admin, table, &columns).await?) else {
        return Err(Error::Outage(format!("inspect the outbox: there is no table {table}")));
    };
    let outbox = outbox.with_due(target);
    let old = with_due_time(admin, &outbox, &facts, facts.old(table, retention)?).await?;
    source::create_helper_functions(admin, PRUNE, &old).await?;
    let archive = match target.archive() {
        Some(name) => Some(archive_statement(admin, &outbox, name).await?),
        None => None,
    };
    let mut pruned = Pruned { table: table.to_string(), ..Pruned::default() };
    if !dry_run {
        admin.set("prepare to prune", SETTINGS).await?;
        if facts.daily_partitions {
            create_partitions(admin).await?;
            drop_partitions(admin, target, retention, &mut pruned).await?;
        }
    }
    let passed = limits.passed_rows(admin, &outbox).await?;
    let quarantined = quarantined_rows(admin, &outbox, limits).await?;
    let conditions = Conditions { old, passed: passed.condition, quarantined };
    let (statement, is_deletable) = (facts.search(table, &conditions, !dry_run), conditions.is_deletable());
    let (mut done, mut checked) = (0, Instant::now());
    loop {
        let found = search(admin, &statement, facts.is_indexed).await?;
        let Some((totals, batches)) = found.split_first() else { break };
        let count = |column| totals.get::<_, Option<i64>>(column).unwrap_or(0).cast_unsigned();
        (pruned.waiting, pruned.quarantined) = (count("waiting"), count("quarantined"));
        if dry_run {
            pruned.rows = count("deletable");
        }
        let (all, rows_before) = (done + batches.len() as u64, pruned.rows);
        for batch in batches.iter().map(Batch::of) {
            if checked.elapsed() >= RECHECK_EVERY {
                let result = require_prunable_safely(admin, target, table, dry_run).await;
                result.map_err(|error| Error::outage("continue to prune", error))?;
                checked = Instant::now();
            }
            let began = Instant::now();
            let delete = facts.delete(table, &batch, &is_deletable, archive.as_deref());
            let deleted = retry_while_locked(admin, PRUNE, &delete, &[]).await?;
            pruned.rows += deleted.first().map_or(0, |row| row.get::<_, i64>("deleted").cast_unsigned());
            done += 1;
            on_progress(done, all);
            sleep(began.elapsed()).await;
        }
        if batches.len() < BATCHES_MAX || pruned.rows == rows_before {
            break;
        }
        require_prunable_safely(admin, target, table, dry_run).await?;
    }
    if pruned.waiting > 0 {
        pruned.held_by = passed.held_by;
    }
    Ok(pruned)
}

async fn drop_partitions(
    admin: &Admin,
    target: &RelayTarget,
    retention: &Retention,
    pruned: &mut Pruned,
) -> Result<(), Error> {
    let age = interval_text(retention.older_than);
    loop {
        let parameters = [age.as_str(), target.slot()];
        let found = if target.archive().is_some() {
            drop_empty_partition(admin, &parameters).await?
        } else {
            retry_while_locked(admin, "drop a partition of the outbox", DROP_PARTITION, &parameters).await?
        };
        let Some((name, events)) = found.first().and_then(|row| {
            Some((
                row.get::<_, Option<String>>("dropped")?,
                row.get::<_, Option<i64>>("events")?.cast_unsigned(),
            ))
        }) else {
            return Ok(());
        };
        pruned.partitions.push(name);
        pruned.rows += events;
    }
}

/// Drops the next partition only if an earlier run has moved all its rows to the archive.
async fn drop_empty_partition(admin: &Admin, parameters: &[&str]) -> Result<Vec<Row>, Error> {
    let what = "drop an archived partition of the outbox";
    admin.begin(what).await?;
    let typed = text_parameters(parameters);
    let mut found =
        match admin.query_within(what, Operation::Relay, STATEMENT_LIMIT, DROP_PARTITION, &typed).await {
            Err(error) if error.is_conflict() => Vec::new(),
            found => found?,
        };
    found.retain(|row| row.get::<_, Option<i64>>("events") == Some(0));
    admin.end(what, if found.is_empty() { "rollback" } else { "commit" }).await?;
    Ok(found)
}

/// Runs a statement in its own transaction, and retries it after a lock timeout or deadlock.
pub(crate) async fn retry_while_locked(
    admin: &Admin,
    what: &str,
    statement: &str,
    parameters: &[&str],
) -> Result<Vec<Row>, Error> {
    let typed = text_parameters(parameters);
    retry_after_conflict(|| admin.query_within(what, Operation::Relay, STATEMENT_LIMIT, statement, &typed))
        .await
}

async fn retry_after_conflict<F>(transaction: impl Fn() -> F) -> Result<Vec<Row>, Error>
where
    F: Future<Output = Result<Vec<Row>, Error>>,
{
    let mut tries = 1;
    loop {
        match transaction().await {
            Err(error) if tries < TRIES && error.is_conflict() => tries += 1,
            done => return done,
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Runs [`Facts::search`] in one server process. An index is used even if the statistics still count the rows that the
/// last run has deleted.
async fn search(admin: &Admin, statement: &str, is_indexed: bool) -> Result<Vec<Row>, Error> {
    let seqscan = if is_indexed { "; set local enable_seqscan = off" } else { "" };
    let settings = &format!("set local max_parallel_workers_per_gather = 0{seqscan}");
    retry_after_conflict(|| async move {
        admin.begin(PRUNE).await?;
        let found = async {
            admin.batch(PRUNE, Operation::Relay, settings).await?;
            // A pooler may have assigned another server session.
            if admin.0.client.pooled {
                source::create_helper_functions(admin, PRUNE, statement).await?;
            }
            admin.query_within(PRUNE, Operation::Relay, SEARCH_LIMIT, statement, &[]).await
        };
        let found = found.await;
        let ended = admin.end(PRUNE, "rollback").await;
        found.and_then(|rows| ended.map(|()| rows))
    })
    .await
}

/// Creates the daily partitions of the coming days.
async fn create_partitions(admin: &Admin) -> Result<(), Error> {
    const WHAT: &str = "create the outbox's next partitions";
    /// Four steps are needed, and a few more if one of them has to be repeated.
    const STEPS_MAX: u32 = 10;
    let has_steps = "select where to_regproc('postrider.advance_outbox_partitions') is not null";
    if !admin.exists(WHAT, Operation::Relay, has_steps, &[]).await? {
        // `init` has not upgraded the schema yet.
        return retry_while_locked(admin, WHAT, "select postrider.create_outbox_partitions()", &[])
            .await
            .map(drop);
    }
    for _ in 0..STEPS_MAX {
        let step = "select where postrider.advance_outbox_partitions()";
        if retry_while_locked(admin, WHAT, step, &[]).await?.is_empty() {
            break;
        }
    }
    Ok(())
}

/// Adds the required grants to a privilege error. `roles.sql` gives the relay no access to outbox tables.
pub(super) fn with_grants(error: Error, table: &TableName, archive: Option<&TableName>, role: &str) -> Error {
    let role = quoted(role);
    let functions = ["create_outbox_partitions", "drop_outbox_partition"];
    let tables = [Some(table), archive].into_iter().flatten().flat_map(|name| [&*name.schema, &*name.table]);
    let objects: Vec<&str> = tables.chain(functions).chain(["quarantine"]).collect();
    error.if_denied_on(&objects, |problem| {
        problem.why = format!("role {role} may not prune the outbox; locking rows requires the UPDATE privilege");
        problem.cure = vec![
            format!("grant usage on schema {}, postrider to {role}", quoted(&table.schema)),
            format!("grant select, update, delete on {table} to {role}"),
            format!("grant select on postrider.quarantine to {role}"),
        ];
        if functions.iter().any(|name| mentions(&problem.what, name)) {
            problem.cure.push(format!(
                "grant execute on function postrider.create_outbox_partitions, postrider.drop_outbox_partition to {role}"
            ));
        }
        if let Some(archive) = archive {
            problem.cure.push(format!("grant usage on schema {} to {role}", quoted(&archive.schema)));
            problem.cure.push(format!("grant insert on {archive} to {role}"));
        }
    })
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

/// Marks the delivered rows that match `filter`, and returns their number. Use a dedicated connection, and
/// discard it after an error.
///
/// A mark permits deletion, so it follows the same rule as pruning. That rule depends only on the database, so rows that
/// were delivered just before a crash are marked after the restart.
pub async fn mark_published(
    admin: &Admin,
    target: &RelayTarget,
    filter: Option<&RowFilter>,
) -> Result<u64, Error> {
    let Some(setting) = target.published_at() else { return Ok(0) };
    admin.set(MARK, SETTINGS).await?;
    let (mut marked, mut limits) = (0, None);
    for outbox in source::outboxes(admin, target, target.mapping()).await? {
        let column = PublishedColumn::find(&outbox, setting)?;
        preflight::require_trusted_code(admin, &outbox.name, Access::Update).await?;
        let (table, role) = (&outbox.name, quoted(&admin.0.server.user));
        marked +=
            mark_table(admin, target, &outbox, &column, filter, &mut limits).await.map_err(|error| {
                error.if_denied_on(&[&table.schema, &table.table], |problem| {
                    problem.why = format!("role {role} must be able to read and update the outbox");
                    problem.cure = vec![
                        format!("grant usage on schema {} to {role}", quoted(&table.schema)),
                        format!("grant select, update on {table} to {role}"),
                    ];
                })
            })?;
    }
    Ok(marked)
}

/// The first table that has unmarked rows fills `limits` for the others.
async fn mark_table(
    admin: &Admin,
    target: &RelayTarget,
    outbox: &Outbox,
    column: &PublishedColumn,
    filter: Option<&RowFilter>,
    limits: &mut Option<Limits>,
) -> Result<u64, Error> {
    let unmarked = format!("from {} o where {}", outbox.from(), column.is_unmarked);
    // `delivered_xid` writes WAL, which an idle outbox should not cause.
    if retry_while_locked(admin, MARK, &format!("select {unmarked} limit 1"), &[]).await?.is_empty() {
        return Ok(0);
    }
    let limits = match limits {
        Some(limits) => limits,
        None => limits.insert(Limits::read(admin, target, published_xid(admin, target).await?).await?),
    };
    // Check again, because the wait for the relays can take seconds.
    preflight::require_trusted_code(admin, &outbox.name, Access::Update)
        .await
        .map_err(|error| Error::outage(MARK, error))?;
    let passed = limits.passed_rows(admin, outbox).await?.condition;
    let quarantined = quarantined_rows(admin, outbox, limits).await?;
    let mut inputs = outbox.clone();
    inputs.columns.retain(|column| filter.is_some_and(|filter| filter.reads(&column.name)));
    let types: Vec<_> = inputs.columns.iter().map(|column| (&*column.name, column.type_id)).collect();
    let declare = format!(
        "declare unmarked cursor with hold for
         select o.tableoid, o.ctid::text, {} {unmarked} and {passed} and not ({quarantined})",
        inputs.bytes(admin.0.encoding)
    );
    // A pooler can run each transaction in a different session, so the cursor must be used within one transaction.
    let pooled = admin.0.client.pooled;
    if pooled {
        admin.begin(MARK).await?;
    }
    source::create_helper_functions(admin, MARK, &declare).await?;
    retry_while_locked(admin, MARK, &declare, &[]).await?;
    let update = update_statement(outbox, column, &passed);
    let mut marked = 0;
    loop {
        let rows = retry_while_locked(admin, MARK, FETCH_BATCH, &[]).await?;
        if rows.is_empty() {
            admin.batch(MARK, Operation::Relay, "close unmarked").await?;
            if pooled {
                admin.end(MARK, "commit").await?;
            }
            return Ok(marked);
        }
        let mut by_partition = BTreeMap::<u32, Vec<&str>>::new();
        for row in &rows {
            if filter.is_none_or(|filter| filter.matches(&types, &row.get::<_, Vec<_>>(2))) {
                by_partition.entry(row.get(0)).or_default().push(row.get(1));
            }
        }
        for (partition, ctids) in by_partition {
            let updated =
                retry_while_locked(admin, MARK, &update, &[&partition.to_string(), &ctids.join(" ")]).await?;
            marked += count_marks(&updated);
        }
    }
}

/// Returns a statement that marks rows of the table or partition $1. The parameter $2 lists their ctids. The statement
/// checks the condition `passed` again, because a newer row may have reused a ctid. Pass its result to [`count_marks`].
pub(super) fn update_statement(outbox: &Outbox, column: &PublishedColumn, passed: &str) -> String {
    let (table, PublishedColumn { is_unmarked, assignment }) = (outbox.from(), column);
    format!(
        "update {table} o set {assignment} where o.tableoid = $1::oid and o.ctid = any (array(
           select o.ctid from {table} o where {is_unmarked} and {passed} and o.tableoid = $1::oid
             and o.ctid = any (string_to_array($2, ' ')::tid[]) for no key update skip locked))
         returning not ({is_unmarked})"
    )
}

/// Counts the updated rows that are now marked. An updated row can remain unmarked if a trigger restores the old value.
pub(super) fn count_marks(updated: &[Row]) -> u64 {
    updated.iter().filter(|row| row.get::<_, Option<bool>>(0) == Some(true)).count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;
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

    #[test]
    fn a_privilege_error_suggests_grants_only_for_the_objects_that_pruning_uses() {
        let table = "shop.\"Events\"".parse().expect("a table name");
        let fixes = |message: &str| {
            let problem = FatalProblem::new(Reason::Rights, format!("prune the outbox: {message}"), "");
            with_grants(problem.into(), &table, None, "r").description_and_fix().1.join("; ")
        };
        let text = fixes("permission denied for table Events");
        assert!(text.contains("grant select, update, delete on shop.\"Events\" to r;"), "{text}");
        assert!(!text.contains("function"), "{text}");
        let text = fixes("keine Berechtigung für Funktion drop_outbox_partition");
        assert!(text.contains("grant execute on function"), "{text}");
        assert_eq!(fixes("permission denied for function is_valid"), "");
    }

    #[test]
    fn only_lock_errors_are_retried() {
        let is_locked = |text: &str| Error::Outage(text.to_owned()).is_conflict();
        assert!(is_locked("prune: canceling statement due to lock timeout (SQLSTATE 55P03)"));
        assert!(!is_locked("prune: out of memory (SQLSTATE 53200)"));
    }
}
