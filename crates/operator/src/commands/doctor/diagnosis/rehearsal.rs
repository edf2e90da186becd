//! Does what a relay does when it starts, delivers and runs its optional features, without keeping any effect.
//!
//! The catalog checks know some obstacles and their fixes. Any other one, such as a trigger or a constraint on one of
//! Postrider's tables, appears here as the step that failed and the server's message.

use postrider_postgres::connect::rehearsal::{SCRATCH_SLOT, require_effect};
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::marking::row::key::TableKey;
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::preflight::{self, relay_row};
use postrider_postgres::prune::rehearsal::Untried;
use postrider_postgres::source::wal::acknowledged;
use postrider_postgres::sql::quote::quoted;
use postrider_postgres::{
    Admin, Error, FatalProblem, Finding, FindingCode, Lease, Marking, Reason, RelayTarget, Retention, Source,
    TableName, literal, prune, quarantine, source,
};
use postrider_relay::Role;

/// A relay briefly opens more connections than it keeps, and should have room for at least this many.
const CONNECTIONS_ADVISED: usize = 6;

/// Returns the statement that lifts each connection limit that is reached. This process has $1 connections.
const LIMIT_REACHED: &str = "
select format('alter role %I connection limit -1', rolname) from pg_roles
where rolname = session_user and not rolsuper and rolconnlimit >= 0
  and rolconnlimit <= greatest($1::integer, (select count(*) from pg_stat_activity where usename = rolname))
union all
select format('alter database %I connection limit -1', d.datname) from pg_database d
where d.datname = current_database() and datconnlimit >= 0
  and datconnlimit <= greatest($1::integer, (select count(*) from pg_stat_activity a where a.datid = d.oid))";

/// What the relay's configuration adds to a rehearsal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Workload {
    /// Whether `limits.spill_bytes` is set.
    pub(crate) spills: bool,
    /// The number of enabled features that use a connection of their own.
    pub(crate) feature_connections: usize,
}

/// The result of [`rehearse_delivery`].
#[derive(Debug)]
pub(crate) struct Rehearsal {
    /// The error of each step that failed.
    pub(crate) failures: Vec<Error>,
    /// A connection limit that is too low.
    pub(crate) connections: Option<Finding>,
}

const LOOK_UP: &str = "look up privileges";

/// Runs the statements of the source and of the quarantine, and opens the relay's connections. Call it only if
/// [`doctor`](super::doctor) has found no error.
pub(crate) async fn rehearse_delivery(
    admin: &Admin,
    target: &RelayTarget,
    workload: Workload,
) -> Result<Rehearsal, Error> {
    let inspection = preflight::inspect(admin, target).await?;
    let (source, is_relay_active) = (inspection.source().kind(), inspection.source().is_active());
    let mut results = vec![
        admin.rehearse("record a checkpoint", checkpoint(admin, target)).await,
        match source {
            Source::Wal => admin.rehearse("check the slot", prepare_stream(admin, target)).await,
            Source::Polling => admin.rehearse("poll for events", poll(admin, target)).await,
        },
        Box::pin(quarantine::rehearsal::rehearse(admin, target, source, workload.spills)).await,
    ];
    let mut connections = None;
    // A running relay has its connections already, and must not lose the spare ones to `doctor`.
    if !is_relay_active {
        // Both sources have one for their checks and one for the quarantine. Polling has two in place of the stream.
        // With synchronous replication, the stream needs another one to see which commits are visible.
        let needed =
            if source == Source::Wal { 3 + usize::from(inspection.standbys.has_synchronous()) } else { 4 }
                + workload.feature_connections;
        results.push(open_connections(admin, needed).await.map(|finding| connections = finding));
    }
    Ok(Rehearsal { failures: results.into_iter().filter_map(Result::err).collect(), connections })
}

/// Updates the relay's row, unless a running relay has locked it.
async fn checkpoint(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    const WHAT: &str = "record a checkpoint";
    let wait = include_str!("rehearsal/await_foreign_lock.sql");
    admin.query("lock the row in postrider.relay", Operation::Relay, wait, &[target.slot()]).await?;
    let lock = include_str!("rehearsal/try_lock_record.sql");
    let Some(row) = admin.query(WHAT, Operation::Relay, lock, &[target.slot()]).await?.pop() else {
        return Ok(());
    };
    let (statement, parameters) = (relay_row::checkpoint(None), [target.slot(), row.get("xid"), "now"]);
    let rows = admin.execute_with(WHAT, Operation::Relay, &statement, &parameters).await?;
    require_effect(WHAT, "postrider.relay", rows)
}

/// Runs the statements that precede the stream. The slot itself is not opened, because a relay would find it taken.
async fn prepare_stream(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    preflight::check(admin, target, None).await?;
    source::timeline_history(admin, target).await?;
    match acknowledged::start_storing_positions(admin, target.slot()).await {
        // The slot is in use, and its relay has done this.
        Err(Error::Standby { .. }) => Ok(()),
        result => result.map(drop),
    }
}

async fn poll(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    source::check_captured_numbers(admin, target).await?;
    // Nothing else fires the table's row triggers if no event is pending. Delivery does not need INSERT.
    let may_insert = "select where has_table_privilege('postrider.captured', 'insert')";
    if admin.exists("poll for events", Operation::Poll, may_insert, &[]).await? {
        copy_and_delete(admin, Source::Polling).await?;
    }
    Lease::rehearse(admin, target).await
}

/// Inserts and deletes a row in the table that holds the copies of a backfill. The row takes no number from the
/// sequence, so a polling relay does not wait for this transaction.
async fn copy_and_delete(admin: &Admin, source: Source) -> Result<(), Error> {
    let (table, statements) = match source {
        Source::Wal => (
            "postrider.existing",
            [include_str!("rehearsal/insert_existing.sql"), include_str!("rehearsal/delete_existing.sql")],
        ),
        Source::Polling => (
            "postrider.captured",
            [include_str!("rehearsal/insert_captured.sql"), include_str!("rehearsal/delete_captured.sql")],
        ),
    };
    let what = format!("write to {table}");
    for statement in statements {
        require_effect(&what, table, admin.execute(&what, Operation::Poll, statement, SCRATCH_SLOT).await?)?;
    }
    Ok(())
}

/// Opens as many connections as a relay would, counting `admin`, and closes them again.
async fn open_connections(admin: &Admin, needed: usize) -> Result<Option<Finding>, Error> {
    let mut open = vec![admin.clone()];
    let refusal = loop {
        if open.len() >= CONNECTIONS_ADVISED.max(needed + 1) {
            return Ok(None);
        }
        match admin.second_connection().await {
            Ok(connection) => open.push(connection),
            Err(error) if error.is_too_many_connections() => break error,
            Err(error) => return Err(error),
        }
    };
    let count = open.len();
    let fixes = connection_limit_fixes(admin, count).await?;
    let what = format!("connection number {} was refused: {refusal}", count + 1);
    let why = format!("the relay keeps {needed} connections open, and briefly opens more");
    let cause = FindingCode::Stop(Reason::Login);
    let finding =
        if count < needed { Finding::error(cause, what, why) } else { Finding::warning(cause, what, why) };
    Ok(Some(finding.fixes(fixes)))
}

/// The statements that lift the limits which explain a refusal while this process has `open` connections.
pub(super) async fn connection_limit_fixes(admin: &Admin, open: usize) -> Result<Vec<String>, Error> {
    let rows = admin.query("look up limits", Operation::Relay, LIMIT_REACHED, &[&open.to_string()]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// A feature that needs more than delivery does.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Feature<'a> {
    /// `recover.auto`.
    Recovery,
    /// `prune.older_than`, with `prune.archive_table`.
    Pruning(&'a Retention),
    /// `outbox.published_at` or `outbox.delete_published`, with its value.
    Marking(&'a Marking),
    /// `canary.every_s`.
    Canary,
}

/// Something that the role needs.
struct Requirement {
    /// An SQL condition that is false if the requirement is not met, and NULL if its object does not exist.
    is_met: String,
    /// Completes the sentence "the role …".
    problem: String,
    fix: String,
}

/// Collects the requirements of one feature.
struct Requirements {
    /// The quoted name of the role.
    role: String,
    list: Vec<Requirement>,
}

/// Runs the feature's statements and rolls them back. Returns the reason if a part could not be tried.
pub(crate) async fn rehearse_feature(
    admin: &Admin,
    target: &RelayTarget,
    feature: Feature<'_>,
) -> Result<Untried, Error> {
    match Box::pin(try_feature(admin, target, feature)).await {
        Err(error) if error.is_conflict() || error.is_cancelled() => {
            let (cause, _) = error.description_and_fix();
            Ok(Some(format!(
                "failed to {cause}; a table is locked or busy, as during a migration, so run doctor again later"
            )))
        }
        result => result,
    }
}

async fn try_feature(admin: &Admin, target: &RelayTarget, feature: Feature<'_>) -> Result<Untried, Error> {
    if let Feature::Canary = feature {
        // A transactional message is not decoded unless it is committed.
        return admin
            .rehearse("commit a test event", source::emit_canary(admin, "postrider.doctor", ""))
            .await
            .map(|()| None);
    }
    let (outboxes, mut untried) = (source::outboxes(admin, target, &target.mapping).await?, None);
    let limits = match feature {
        Feature::Pruning(_) | Feature::Marking(_) => {
            Some(prune::Limits::read(admin, target, prune::delivered_xid(admin, target).await?).await?)
        }
        _ => None,
    };
    for outbox in &outboxes {
        untried = untried.or(match (feature, &limits) {
            (Feature::Pruning(retention), Some(limits)) => {
                Box::pin(prune::rehearsal::prune(admin, target, outbox, retention, limits)).await?
            }
            (Feature::Marking(marking), _) => {
                Box::pin(postrider_postgres::marking::rehearsal::mark(admin, target, outbox, marking)).await?
            }
            _ => rehearse_copy(admin, target, outbox).await.map(|()| None)?,
        });
    }
    Ok(untried)
}

/// Reads one row as a recovery does, and writes to the table that takes its copies.
async fn rehearse_copy(admin: &Admin, target: &RelayTarget, outbox: &Outbox) -> Result<(), Error> {
    const WHAT: &str = "copy the outbox's rows";
    let (source, time) =
        (preflight::source(admin, target.slot()).await?, outbox.time().unwrap_or_else(|| "null".to_owned()));
    let read = format!(
        "select {time}, cardinality({}) from {} o limit 1",
        outbox.bytes(admin.encoding()),
        outbox.from()
    );
    let copy = async {
        source::create_helper_functions(admin, WHAT, &read).await?;
        admin.query(WHAT, Operation::Relay, &read, &[]).await?;
        copy_and_delete(admin, source).await
    };
    admin.rehearse(WHAT, copy).await
}

/// Fails with [`Error::Stop`] if the role lacks a privilege for the feature. The fix covers all missing privileges.
/// They are looked up in the catalog, because a statement would reveal only the first.
pub(crate) async fn check_feature(
    admin: &Admin,
    target: &RelayTarget,
    feature: Feature<'_>,
) -> Result<(), Error> {
    let role = admin.query(LOOK_UP, Operation::Relay, "select current_user::text", &[]).await?;
    let role = quoted(role.first().map_or("", |row| row.get(0)));
    let mut needs = Requirements { role, list: Vec::new() };
    for outbox in source::outboxes(admin, target, &target.mapping).await? {
        let expressions = match feature {
            Feature::Recovery => {
                needs.table(&outbox.name, &["select"]);
                outbox.time().unwrap_or_default() + &outbox.bytes(admin.encoding())
            }
            Feature::Pruning(_) => {
                // Locking a row needs UPDATE.
                needs.table(&outbox.name, &["select", "update", "delete"]);
                // These exist if the table has daily partitions.
                if outbox.name == TableName::default_outbox() {
                    needs.function(admin, "postrider.create_outbox_partitions").await?;
                    needs.function(admin, "postrider.drop_outbox_partition").await?;
                }
                identifying_expressions(&outbox) + &outbox.due_time().unwrap_or_default()
            }
            Feature::Marking(marking) => {
                if marking.column().is_some() {
                    needs.table(&outbox.name, &["select"]);
                    for column in target.marked_columns() {
                        needs.column_update(&outbox, column);
                    }
                } else {
                    needs.table(&outbox.name, &["select", "update", "delete"]);
                }
                if let Some(key) = TableKey::find(admin, target, &outbox).await? {
                    for schema in key.used_schemas(admin, &outbox).await? {
                        needs.schema(&schema);
                    }
                }
                identifying_expressions(&outbox)
            }
            Feature::Canary => continue,
        };
        if expressions.contains("pg_temp.") {
            let is_met = "has_database_privilege(current_database(), 'temporary')".to_owned();
            needs.privilege(is_met, "temporary", &format!("database {}", quoted(&admin.server().database)));
        }
    }
    match feature {
        Feature::Recovery => {
            let copies = if preflight::source(admin, target.slot()).await? == Source::Wal {
                "existing"
            } else {
                "captured"
            };
            let copies = TableName { schema: "postrider".to_owned(), table: copies.to_owned() };
            needs.table(&copies, &["select", "insert", "delete"]);
        }
        Feature::Pruning(_) => {
            if let Some(archive) = &target.archive {
                needs.table(archive, &["insert"]);
            }
        }
        Feature::Marking(_) => {
            needs.table(&TableName::ours("receipt"), &["select", "insert", "update", "delete"]);
        }
        Feature::Canary => needs.function(admin, "pg_catalog.pg_logical_emit_message").await?,
    }
    needs.check(admin).await
}

/// The expressions by which a row is matched with the quarantine.
fn identifying_expressions(outbox: &Outbox) -> String {
    [Role::Id, Role::AggregateType, Role::AggregateId].map(|role| outbox.part_value(role)).concat()
}

impl Requirements {
    fn privilege(&mut self, is_met: String, privilege: &str, object: &str) {
        let problem = format!("lacks the {privilege} privilege on {object}");
        self.list.push(Requirement {
            is_met,
            problem,
            fix: format!("grant {privilege} on {object} to {}", self.role),
        });
    }

    fn schema(&mut self, name: &str) {
        let has_usage = format!(
            "(select has_schema_privilege(oid, 'usage') from pg_namespace where nspname = {})",
            literal(name)
        );
        self.privilege(has_usage, "usage", &format!("schema {}", quoted(name)));
    }

    fn table(&mut self, table: &TableName, privileges: &[&str]) {
        let (schema, name) = (literal(&table.schema), literal(&table.table));
        // A cast to regclass would need USAGE on the schema.
        let oid = format!(
            "(select c.oid from pg_class c join pg_namespace n on n.oid = c.relnamespace
              where n.nspname = {schema} and c.relname = {name})"
        );
        self.schema(&table.schema);
        for &privilege in privileges {
            let function =
                if privilege == "update" { "has_any_column_privilege" } else { "has_table_privilege" };
            self.privilege(format!("{function}({oid}, '{privilege}')"), privilege, &table.to_string());
        }
        self.list.push(Requirement {
            is_met: format!("not row_security_active({oid})"),
            problem: format!("is subject to row-level security on {table}"),
            fix: format!("alter role {} bypassrls", self.role),
        });
    }

    fn column_update(&mut self, outbox: &Outbox, column: &str) {
        let is_met = format!(
            "(select has_column_privilege(attrelid, attnum, 'update') from pg_attribute where attrelid = {} and attname = {})",
            outbox.oid,
            literal(column)
        );
        self.privilege(is_met, &format!("update ({})", quoted(column)), &outbox.name.to_string());
    }

    /// Requires EXECUTE on a function. Of several with that name, the relay calls the one without `bytea` arguments.
    async fn function(&mut self, admin: &Admin, name: &str) -> Result<(), Error> {
        let find = "select oid, oid::regprocedure::text from pg_proc
            where pronamespace::regnamespace::text || '.' || proname = $1 and 'bytea'::regtype <> all (proargtypes)";
        for row in admin.query(LOOK_UP, Operation::Relay, find, &[name]).await? {
            let is_met = format!("has_function_privilege({}::oid, 'execute')", row.get::<_, u32>(0));
            self.privilege(is_met, "execute", &format!("function {}", row.get::<_, &str>(1)));
        }
        Ok(())
    }

    async fn check(self, admin: &Admin) -> Result<(), Error> {
        let conditions: Vec<&str> = self.list.iter().map(|requirement| &*requirement.is_met).collect();
        let statement = format!("select array[{}]::boolean[]", conditions.join(", "));
        let rows = admin.query(LOOK_UP, Operation::Relay, &statement, &[]).await?;
        let results: Vec<Option<bool>> = rows.first().map_or_default(|row| row.get(0));
        let (mut problems, mut fixes) = (Vec::new(), Vec::new());
        for (Requirement { problem, fix, .. }, _) in
            self.list.into_iter().zip(results).filter(|(_, is_met)| *is_met == Some(false))
        {
            if !problems.contains(&problem) {
                problems.push(problem);
            }
            if !fixes.contains(&fix) {
                fixes.push(fix);
            }
        }
        if fixes.is_empty() {
            return Ok(());
        }
        let what = format!("role {} {}", self.role, problems.join(", "));
        Err(FatalProblem::new(Reason::Rights, what, "the relay runs this feature as that role")
            .fixes(fixes)
            .into())
    }
}
