//! Checks that the connection's role can run the relay's optional features.
//!
//! Each feature's statements are run and rolled back. The privileges are looked up beforehand, because a statement
//! would reveal only the first missing one.

use postrider_relay::{EpochUnit, Role};

use super::rehearsal::copy_and_delete;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::source_kind::Source;
use crate::prune::old_rows::Retention;
use crate::prune::rehearsal::{self, Untried};
use crate::source::backfill::outbox_table::Outbox;
use crate::sql::quote::{literal, quoted};
use crate::sql::target::{RelayTarget, TableName};
use crate::{operator, preflight, source};

const WHAT: &str = "look up privileges";

/// A feature that needs more than delivery does.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Feature<'a> {
    /// `recover.auto`.
    Recovery,
    /// `prune.older_than`, with `prune.archive_table`.
    Pruning(&'a Retention),
    /// `outbox.published_at`, with its value.
    Marking(&'a str),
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
pub async fn rehearse_feature(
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
            .rehearse("commit a test event", operator::emit_canary(admin, "postrider.doctor", ""))
            .await
            .map(|()| None);
    }
    let mut untried = None;
    for outbox in &source::outboxes(admin, target, target.mapping()).await? {
        untried = untried.or(match feature {
            Feature::Pruning(retention) => {
                Box::pin(rehearsal::prune(admin, target, outbox, retention)).await?
            }
            Feature::Marking(setting) => Box::pin(rehearsal::mark(admin, target, outbox, setting)).await?,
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
        outbox.bytes(admin.0.encoding),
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
pub async fn check_feature(admin: &Admin, target: &RelayTarget, feature: Feature<'_>) -> Result<(), Error> {
    let role = admin.query(WHAT, Operation::Relay, "select current_user::text", &[]).await?;
    let role = quoted(role.first().map_or("", |row| row.get(0)));
    let mut needs = Requirements { role, list: Vec::new() };
    for outbox in source::outboxes(admin, target, target.mapping()).await? {
        let expressions = match feature {
            Feature::Recovery => {
                needs.table(&outbox.name, &["select"]);
                outbox.time().unwrap_or_default() + &outbox.bytes(admin.0.encoding)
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
            Feature::Marking(setting) => {
                needs.table(&outbox.name, &["select"]);
                needs.column_update(&outbox, EpochUnit::split(setting).0);
                identifying_expressions(&outbox)
            }
            Feature::Canary => continue,
        };
        if expressions.contains("pg_temp.") {
            let is_met = "has_database_privilege(current_database(), 'temporary')".to_owned();
            needs.privilege(is_met, "temporary", &format!("database {}", quoted(&admin.0.server.database)));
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
            if let Some(archive) = target.archive() {
                needs.table(archive, &["insert"]);
            }
        }
        Feature::Marking(_) => {}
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

    fn table(&mut self, table: &TableName, privileges: &[&str]) {
        let (schema, name) = (literal(&table.schema), literal(&table.table));
        // A cast to regclass would need USAGE on the schema.
        let oid = format!(
            "(select c.oid from pg_class c join pg_namespace n on n.oid = c.relnamespace
              where n.nspname = {schema} and c.relname = {name})"
        );
        let has_usage =
            format!("(select has_schema_privilege(oid, 'usage') from pg_namespace where nspname = {schema})");
        self.privilege(has_usage, "usage", &format!("schema {}", quoted(&table.schema)));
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
        for row in admin.query(WHAT, Operation::Relay, find, &[name]).await? {
            let is_met = format!("has_function_privilege({}::oid, 'execute')", row.get::<_, u32>(0));
            self.privilege(is_met, "execute", &format!("function {}", row.get::<_, &str>(1)));
        }
        Ok(())
    }

    async fn check(self, admin: &Admin) -> Result<(), Error> {
        let conditions: Vec<&str> = self.list.iter().map(|requirement| &*requirement.is_met).collect();
        let statement = format!("select array[{}]::boolean[]", conditions.join(", "));
        let rows = admin.query(WHAT, Operation::Relay, &statement, &[]).await?;
        let results: Vec<Option<bool>> = rows.first().map(|row| row.get(0)).unwrap_or_default();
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
