//! Finds out whether `init --roles` may create its roles, and explains a refusal.

use super::plan::{Component, Needs};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::{Operation, POLLING_HINT};
use crate::error::{Error, FatalProblem};
use crate::preflight::source_kind::Source;
use crate::setup::apply::{run_step, with_owner_hint};
use crate::setup::plan;
use crate::sql::target::RelayTarget;

const WHAT: &str = "check the privilege to create roles";
const COMMAND: &str = "postrider init --roles";

/// Creates the missing roles and rolls back. `init` calls this first, because its slot would otherwise be left to
/// retain WAL for a relay that cannot log in. Managed services change the rules, so the catalog cannot tell.
pub async fn check_role_creation(admin: &Admin, target: &RelayTarget, source: Source) -> Result<(), Error> {
    for mut step in plan::plan(admin, Component::Roles(target, source)).await? {
        let Needs::Role(statement) = &step.needs else { continue };
        if step.present {
            continue;
        }
        // The script recognizes polling by a table that may not exist yet.
        if source == Source::Polling {
            step.sql.clone_from(statement);
        }
        admin.begin(WHAT).await?;
        let result = run_step(admin, &step).await;
        admin.end(WHAT, "rollback").await?;
        if let Err(error) = result {
            return Err(with_owner_hint(admin, error, &step, COMMAND).await);
        }
    }
    Ok(())
}

/// Adds the cause and the fix to the refusal of `statement`, which creates a role.
pub(super) async fn explain_refusal(
    admin: &Admin,
    problem: FatalProblem,
    statement: &str,
) -> Result<FatalProblem, Error> {
    let may_create = "select from pg_roles where rolname = current_user and rolcreaterole";
    let user = &admin.0.server.user;
    let (why, cure) = if !admin.exists(WHAT, Operation::Create, may_create, &[]).await? {
        (format!("role {user} may not create a role; that requires CREATEROLE"), vec![statement.to_owned()])
    } else if let Some(without_replication) = statement.strip_suffix(" replication") {
        let who = match admin.version() {
            ..16 => "up to PostgreSQL 15, only a superuser may",
            _ => "only a superuser or a role that has it may",
        };
        let why = format!(
            "role {user} may not give a role the REPLICATION attribute: {who}; have such a role run the second \
             statement below (on Cloud SQL a member of cloudsqlsuperuser; on Amazon RDS use grant rds_replication to \
             postrider_relay instead); {POLLING_HINT}"
        );
        let steps = [without_replication, "alter role postrider_relay replication", COMMAND];
        (why, steps.map(str::to_owned).into())
    } else {
        (format!("role {user} has CREATEROLE, but the server does not let it create this role"), Vec::new())
    };
    Ok(FatalProblem { why, cure, ..problem })
}
