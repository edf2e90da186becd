//! Runs the steps of a plan in one transaction, and explains which role is needed if a privilege is missing.

use std::sync::OnceLock;
use std::time::Duration;

use super::component::Component;
use super::locks::{LOCK, installing};
use super::plan::{self, Needs, Planned};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::{Operation, POLLING_HINT};
use crate::error::{Error, FatalProblem, Reason, is_row_security_error};
use crate::preflight;
use crate::preflight::inspect::Inspection;
use crate::preflight::source_kind::Source;
use crate::source::wal::progress::Progress;
use crate::sql::quote::{comma_list, literal};
use crate::sql::target::{RelayTarget, TableName};

/// Long enough to index a large table. Lock waits end much earlier, at `lock_timeout`.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);

/// Lists the owners of the schema `postrider` and its objects.
const OWNERS_OF_SCHEMA: &str = "
    with ours as (select oid, nspowner from pg_namespace where nspname = 'postrider')
    select pg_get_userbyid(owner)::text from (
        select nspowner from ours
        union select relowner from pg_class where relnamespace in (select oid from ours)
        union select proowner from pg_proc where pronamespace in (select oid from ours)) of_each (owner)
    order by 1";

const CHECK_ROLES: &str = "check the privilege to create roles";
pub(super) const INIT_ROLES: &str = "postrider init --roles";

impl Planned {
    /// The progress report for the completed step.
    pub(super) fn progress(self) -> Progress {
        Progress::Object { object: self.object, created: !self.present }
    }
}

/// Plans, applies and verifies a component. `command` is what the user runs to try again.
pub(super) async fn install(
    admin: &Admin,
    component: Component<'_>,
    command: &str,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<(), Error> {
    let plan = plan::steps(admin, component).await?;
    if plan.iter().any(|step| !step.present) {
        apply(admin, &plan, command).await?;
        // A GRANT by a role that may not grant the privilege only raises a warning.
        let remaining = plan::steps(admin, component).await?;
        if let Some(step) = remaining.iter().find(|step| !step.present && plan.contains(step)) {
            let problem =
                FatalProblem::new(Reason::Rights, format!("create the {}", step.object), "it had no effect");
            return Err(with_owner_hint(admin, problem.into(), step, command).await);
        }
    }
    plan.into_iter().map(Planned::progress).for_each(on_progress);
    Ok(())
}

/// Runs all pending steps, or none.
pub(super) async fn apply(admin: &Admin, plan: &[Planned], command: &str) -> Result<(), Error> {
    if plan.iter().all(|step| step.present) {
        return Ok(());
    }
    let failed_step = &OnceLock::new();
    let work = || async move {
        for step in plan.iter().filter(|step| !step.present) {
            run_step(admin, step).await.inspect_err(|error| {
                if !error.is_conflict() {
                    failed_step.get_or_init(|| step);
                }
            })?;
        }
        Ok(())
    };
    match (installing(admin, work).await, failed_step.get()) {
        (Err(error), Some(step)) => Err(with_owner_hint(admin, error, step, command).await),
        (result, _) => result,
    }
}

/// Runs one step in the open transaction.
pub(super) async fn run_step(admin: &Admin, step: &Planned) -> Result<(), Error> {
    let (what, sql) = (format!("create the {}", step.object), format!("{LOCK}; {}", step.sql));
    admin.with_timeout(&what, Operation::Create, STEP_TIMEOUT, admin.0.client.batch_execute(&sql)).await
}

/// Adds to a privilege error which role should run `command`. This queries the server, so call it outside
/// the failed transaction.
pub(super) async fn with_owner_hint(admin: &Admin, error: Error, planned: &Planned, command: &str) -> Error {
    match error {
        // Row-level security has its own fix, and can apply to the owner too.
        Error::Stop(problem) if problem.reason == Reason::Rights && !is_row_security_error(&problem.what) => {
            suggest_owner(admin, *problem, planned, command).await.map_or_else(|error| error, Error::from)
        }
        other => other,
    }
}

async fn suggest_owner(
    admin: &Admin,
    mut problem: FatalProblem,
    planned: &Planned,
    command: &str,
) -> Result<FatalProblem, Error> {
    if let Needs::NewOwner(owner) = &planned.needs
        && lacks_create(admin, owner).await?
    {
        problem.why = format!(
            "new objects go to {owner}, which owns the existing functions but lacks CREATE on the schema postrider; \
             run the grant as the schema's owner"
        );
        problem.cure = vec![format!("grant create on schema postrider to {owner}"), command.to_owned()];
        return Ok(problem);
    }
    let (objects, owners) = match &planned.needs {
        Needs::Database | Needs::Replication => return Ok(problem),
        Needs::Role(statement) => return explain_refused_role(admin, problem, statement).await,
        Needs::Schema | Needs::NewOwner(_) => {
            ("the schema postrider and its objects".to_owned(), OWNERS_OF_SCHEMA.to_owned())
        }
        Needs::Tables(tables) => {
            let may = "select where has_database_privilege(current_database(), 'create')";
            if !admin.exists("look up privileges", Operation::Create, may, &[]).await? {
                return Ok(problem);
            }
            (format!("the tables {}", comma_list(tables)), owners_of(tables))
        }
    };
    let owners = admin.query("look up owners", Operation::Create, &owners, &[]).await?;
    let owners: Vec<&str> = owners.iter().map(|row| row.get(0)).collect();
    let user = admin.0.server.user.as_str();
    let who = match owners[..] {
        [one] if one != user => one,
        _ => "a superuser",
    };
    problem.why = format!(
        "role {user} may not create this; {objects} belong to {}: run it as {who}",
        owners.join(" and ")
    );
    problem.cure = vec![command.to_owned()];
    Ok(problem)
}

/// Whether the user is a member of the role with this quoted name, and that role lacks `CREATE` on the schema. Only a
/// superuser can give an object to such a role.
async fn lacks_create(admin: &Admin, role: &str) -> Result<bool, Error> {
    let find = "select from pg_roles where quote_ident(rolname) = $1
        and pg_has_role(oid, 'usage') and not has_schema_privilege(oid, 'postrider', 'create')";
    admin.exists("look up privileges", Operation::Create, find, &[role]).await
}

/// A query that lists the owners of these tables.
fn owners_of(tables: &[TableName]) -> String {
    let name = |name: &TableName| format!("({}, {})", literal(&name.schema), literal(&name.table));
    format!(
        "select distinct pg_get_userbyid(c.relowner)::text
         from pg_class c join pg_namespace n on n.oid = c.relnamespace
         where (n.nspname, c.relname) in ({}) order by 1",
        comma_list(tables.iter().map(name))
    )
}

/// Installs or upgrades the schema, and checks that the outbox tables exist. `command` is what the user runs
/// to try again.
pub(super) async fn install_schema(
    admin: &Admin,
    component: Component<'_>,
    target: &RelayTarget,
    command: &str,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<Inspection, Error> {
    // Do not create an empty outbox in place of a renamed one. The steps below report any other error.
    if let Ok(inspection) = preflight::inspect(admin, target).await {
        inspection.check_not_renamed(target)?;
    }
    install(admin, component, command, on_progress).await?;
    // Custom outbox tables are never created here.
    let inspection = preflight::inspect(admin, target).await?;
    inspection.check_tables(target)?;
    Ok(inspection)
}

/// Creates the missing roles and rolls back. `init` calls this first, because its slot would otherwise be left to
/// retain WAL for a relay that cannot log in. Managed services change the rules, so the catalog cannot tell.
pub async fn check_role_creation(admin: &Admin, target: &RelayTarget, source: Source) -> Result<(), Error> {
    for mut step in plan::steps(admin, Component::Roles(target, source)).await? {
        let Needs::Role(statement) = &step.needs else { continue };
        if step.present {
            continue;
        }
        // The script recognizes polling by a table that may not exist yet.
        if source == Source::Polling {
            step.sql.clone_from(statement);
        }
        admin.begin(CHECK_ROLES).await?;
        let result = run_step(admin, &step).await;
        admin.end(CHECK_ROLES, "rollback").await?;
        if let Err(error) = result {
            return Err(with_owner_hint(admin, error, &step, INIT_ROLES).await);
        }
    }
    Ok(())
}

/// Adds the cause and the fix to the refusal of `statement`, which creates a role.
async fn explain_refused_role(
    admin: &Admin,
    problem: FatalProblem,
    statement: &str,
) -> Result<FatalProblem, Error> {
    let may_create = "select from pg_roles where rolname = current_user and rolcreaterole";
    let user = &admin.0.server.user;
    let (why, cure) = if !admin.exists(CHECK_ROLES, Operation::Create, may_create, &[]).await? {
        (format!("role {user} may not create a role; that requires CREATEROLE"), vec![statement.to_owned()])
    } else if let Some(without_replication) = statement.strip_suffix(" replication") {
        let role = statement.split(' ').nth(2).unwrap_or_default();
        let who = match admin.version() {
            ..16 => "up to PostgreSQL 15, only a superuser may",
            _ => "only a superuser or a role that has it may",
        };
        let why = format!(
            "role {user} may not give a role the REPLICATION attribute: {who}; have such a role run the second \
             statement below (on Cloud SQL a member of cloudsqlsuperuser; on Amazon RDS use grant rds_replication to \
             {role} instead); {POLLING_HINT}"
        );
        let steps = [without_replication, &format!("alter role {role} replication"), INIT_ROLES];
        (why, steps.map(str::to_owned).into())
    } else {
        (format!("role {user} has CREATEROLE, but the server does not let it create this role"), Vec::new())
    };
    Ok(FatalProblem { why, cure, ..problem })
}
