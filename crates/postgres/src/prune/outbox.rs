//! Deletes old outbox rows while applications write and the relay runs.
//!
//! A row is deleted only if [`super::delivered`] shows that no relay needs it, and it is not [`super::unsent`].
//! Commits are compared by transaction id, so no per-row state is needed and concurrent updates are safe.

use std::time::{Duration, Instant};

use serde::Serialize;
use tokio::time::sleep;
use tokio_postgres::Row;

use super::delivered::{Limits, quarantined_rows};
use super::old_rows::{BATCHES_MAX, Batch, Conditions, Facts, Retention, archive_statement, with_due_time};
use super::partitions::{create_partitions, drop_partitions};
use super::retry::{SETTINGS, retry_after_conflict, retry_while_locked};
use super::unsent::Unsent;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, mentions};
use crate::outbox_table::Outbox;
use crate::preflight::tables::payloads;
use crate::preflight::untrusted_code::Access;
use crate::sql::quote::quoted;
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
    /// Rows of old events that stay, because they may have been written within the retention period.
    #[serde(skip_serializing_if = "is_zero")]
    pub recent: u64,
    /// Old rows that stay, because `outbox.only` leaves them out.
    #[serde(skip_serializing_if = "is_zero")]
    pub filtered: u64,
    /// Old rows that stay, because they may not have been sent and nobody has given them up.
    #[serde(skip_serializing_if = "is_zero")]
    pub undecided: u64,
    /// Whether those two kinds of row have added a problem to `held_by`.
    #[serde(skip)]
    pub needs_decision: bool,
    /// The problems that keep old rows until an operator acts, each with its fix.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub held_by: Vec<String>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

const PRUNE: &str = "prune the outbox";

/// The timeout of the search, which may scan the whole table.
const SEARCH_LIMIT: Duration = Duration::from_hours(6);

/// How often a long run looks again for code of other roles, which takes about as long as deleting one batch.
const RECHECK_EVERY: Duration = Duration::from_secs(1);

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
    let pruned =
        pruned.map_err(|error| with_grants(error, table, target.archive.as_ref(), &admin.0.server.user))?;
    if !dry_run {
        super::history::record_run(admin, table).await?;
    }
    Ok(pruned)
}

pub(super) async fn require_prunable_safely(
    admin: &Admin,
    target: &RelayTarget,
    table: &TableName,
    dry_run: bool,
) -> Result<(), Error> {
    preflight::require_trusted_code(admin, table, if dry_run { Access::Select } else { Access::Delete })
        .await?;
    match target.archive.as_ref().filter(|_| !dry_run) {
        Some(archive) => preflight::require_trusted_code(admin, archive, Access::Insert).await,
        None => Ok(()),
    }
}

/// An outbox table as pruning sees it.
pub(super) struct Table {
    pub(super) outbox: Outbox,
    pub(super) facts: Facts,
    /// See [`Facts::time_us`].
    pub(super) time_us: String,
    /// See [`Conditions::old`].
    old: String,
    pub(super) unsent: Unsent,
}

impl Table {
    pub(super) async fn read(
        admin: &Admin,
        target: &RelayTarget,
        name: &TableName,
        retention: &Retention,
    ) -> Result<Self, Error> {
        let facts = Facts::read(admin, name, retention).await?;
        let mut columns = target.mapping.clone();
        columns.id.column = retention.id.as_str().into();
        let Some((facts, outbox)) = facts.zip(source::outbox(admin, name, &columns).await?) else {
            return Err(Error::Outage(format!("inspect the outbox: there is no table {name}").into()));
        };
        let (outbox, time_us) = (outbox.for_target(target), facts.time_us(retention));
        let mut old = with_due_time(&outbox, &facts, facts.old(name, retention)?);
        if let Some(from_us) = retention.unchecked.from_us {
            old = format!("{old} and {time_us} < {from_us}");
        }
        let unsent = Box::pin(Unsent::read(admin, target, &outbox)).await?;
        source::create_helper_functions(admin, PRUNE, &format!("{old} {}", unsent.condition())).await?;
        Ok(Self { outbox, facts, time_us, old, unsent })
    }

    /// Extends `retention` so that it keeps the daily partitions that have an unsent row, and those that are not old yet.
    async fn keeping_unsent_partitions(
        &self,
        admin: &Admin,
        retention: &Retention,
    ) -> Result<Retention, Error> {
        let mut retention = retention.clone();
        if self.unsent.is_possible() {
            let statement = format!(
                "select distinct o.tableoid from {} o where {} and {}",
                self.outbox.from(),
                self.old,
                self.unsent.condition()
            );
            let partitions = search(admin, &statement, false).await?;
            retention.unchecked.partitions.extend(partitions.iter().map(|row| row.get::<_, u32>(0)));
            retention.kept_from_us = Some(self.facts.cutoff_us);
        }
        Ok(retention)
    }

    /// Also returns the reasons why the rows that no relay has passed stay until an operator acts.
    pub(super) async fn conditions(
        &self,
        admin: &Admin,
        retention: &Retention,
        limits: &Limits,
    ) -> Result<(Conditions, Vec<String>), Error> {
        let passed = limits.passed_rows(admin, &self.outbox).await?;
        let quarantined = quarantined_rows(admin, &self.outbox, limits).await?;
        let conditions = Conditions {
            old: self.old.clone(),
            written: self.facts.written(&self.outbox, retention),
            passed: passed.condition,
            quarantined: format!("{quarantined} or {}", retention.unchecked.has_id(&self.outbox)),
            unsent: self.unsent.clone(),
        };
        Ok((conditions, passed.held_by))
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
    let described = Table::read(admin, target, table, retention).await?;
    let Table { outbox, facts, .. } = &described;
    let archive = match &target.archive {
        Some(name) => Some(archive_statement(admin, outbox, name).await?),
        None => None,
    };
    let mut pruned = Pruned { table: table.to_string(), ..Pruned::default() };
    if !dry_run {
        if target.archive.is_some() {
            payloads::record(admin, target.slot(), &[table.to_string()], target.archive.as_ref()).await?;
        }
        admin.set("prepare to prune", SETTINGS).await?;
        if facts.daily_partitions {
            create_partitions(admin).await?;
            let retention = described.keeping_unsent_partitions(admin, retention).await?;
            (pruned.partitions, pruned.rows) = drop_partitions(admin, target, &retention).await?;
        }
    }
    let (conditions, held_by) = described.conditions(admin, retention, limits).await?;
    let (statement, is_deletable) = (facts.search(table, &conditions, !dry_run), conditions.is_deletable());
    let (mut done, mut checked) = (0, Instant::now());
    loop {
        let found = search(admin, &statement, facts.is_indexed).await?;
        let Some((totals, batches)) = found.split_first() else { break };
        let count = |column| totals.get::<_, Option<i64>>(column).unwrap_or(0).cast_unsigned();
        [pruned.waiting, pruned.quarantined, pruned.recent] = ["waiting", "quarantined", "recent"].map(count);
        [pruned.filtered, pruned.undecided] = ["filtered", "undecided"].map(count);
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
            let delete = facts.delete(outbox, &batch, &is_deletable, archive.as_deref());
            let deleted = retry_while_locked(admin, PRUNE, &delete, &[]).await?;
            let rows = deleted.first().map_or(0, |row| row.get::<_, i64>("deleted").cast_unsigned());
            preflight::excuse_deletions(admin, &format!(r#"{{"{}": {rows}}}"#, batch.relation)).await?;
            pruned.rows += rows;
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
        pruned.held_by = held_by;
    }
    let problems = described.unsent.problems(pruned.filtered, pruned.undecided, facts.daily_partitions);
    pruned.needs_decision = !problems.is_empty();
    pruned.held_by.extend(problems);
    Ok(pruned)
}

/// Runs a query such as [`Facts::search`] in one server process. An index is used even if the statistics still count the rows that the
/// last run has deleted.
pub(super) async fn search(admin: &Admin, statement: &str, is_indexed: bool) -> Result<Vec<Row>, Error> {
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

/// Adds the required grants to a privilege error. `roles.sql` gives the relay no access to outbox tables.
pub(super) fn with_grants(error: Error, table: &TableName, archive: Option<&TableName>, role: &str) -> Error {
    let role = quoted(role);
    let functions = ["create_outbox_partitions", "drop_outbox_partition"];
    let tables = [Some(table), archive].into_iter().flatten().flat_map(|name| [&*name.schema, &*name.table]);
    let objects: Vec<&str> = tables.chain(functions).chain(["quarantine"]).collect();
    error.if_denied_on(&objects, |problem| {
        problem.why = format!("role {role} may not prune the outbox; that requires DELETE, and UPDATE for locking the rows");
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{FatalProblem, Reason};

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
}
