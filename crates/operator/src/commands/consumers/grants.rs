//! The logins and privileges in PostgreSQL that the relay, the consumers and their operators need.
//!
//! [`find`] lists those that are missing, and [`carry_out`] provides those that its logins may. Nothing is revoked, and no
//! password is changed. A login is created only if the configuration names it.

mod needs;
mod survey;

use anyhow::{bail, ensure};
use postrider_config::{Config, Consumer};
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::sql::quote::quoted;
use postrider_postgres::{Admin, Error, Reason, RelayTarget, Server};
use postrider_terminal::print;
use serde_json::Value;

use self::needs::{Need, statement_to_print, statement_to_run};
use self::survey::{Database, survey};
use super::arguments::ApplyArgs;
use super::step::{Step, describe};
use crate::connection::report_wait;

const WHAT: &str = "grant the privileges";

/// Logs in with the `--admin` for the database of `server`, or else with its own login.
pub(super) async fn connect(server: Server, args: &ApplyArgs) -> anyhow::Result<Admin> {
    // These checks are not clap's, which would quote the value.
    let is_url = |value: &String| value.contains([':', ';']) || value.matches('=').count() > 1;
    for (option, values) in [("--admin", &args.admin), ("--operator", &args.operator)] {
        ensure!(
            !values.iter().any(is_url),
            "read {option}: expected the name of a role, and not a connection string"
        );
    }
    let server = match admin_for(server.database(), &args.admin) {
        Some(user) => server.for_user(user),
        None => server,
    };
    Ok(Admin::connect(&server.without_deadlines(report_wait)).await?)
}

fn admin_for<'a>(database: &str, values: &'a [String]) -> Option<&'a str> {
    let own = values.iter().rev().find_map(|value| value.strip_prefix(database)?.strip_prefix('='));
    own.or_else(|| values.iter().map(String::as_str).rfind(|value| !value.contains('=')))
}

/// False if the schema `postrider` exists, and this login may not refer to its objects.
pub(super) async fn may_use_schema(admin: &Admin) -> Result<bool, Error> {
    let is_denied =
        "select from pg_namespace where nspname = 'postrider' and not has_schema_privilege(oid, 'usage')";
    Ok(!admin.exists(WHAT, Operation::Connect, is_denied, &[]).await?)
}

/// Lists what is missing. `inboxes` has a connection for each consumer with an inbox, which need not be installed yet.
pub(super) async fn find(
    config: &Config,
    target: &RelayTarget,
    args: &ApplyArgs,
    outbox: &Admin,
    inboxes: &[(&Consumer, Admin)],
) -> anyhow::Result<Vec<Step>> {
    let admins = inboxes.iter().map(|(_, inbox)| inbox).chain([outbox]);
    let known: Vec<_> = admins.map(|admin| admin.server().database()).collect();
    if args
        .admin
        .iter()
        .filter_map(|value| value.split_once('='))
        .any(|(database, _)| !known.contains(&database))
    {
        bail!("read --admin: expected ROLE, or DATABASE=ROLE with the database of the outbox or of an inbox");
    }
    let mut steps = Vec::new();
    for database in Box::pin(survey((config, target, args), outbox, inboxes)).await? {
        for needs in database.missing().await?.chunk_by(Need::goes_with) {
            let state = database.state(needs).await?;
            steps.push(database.step(needs, &state, state.is_allowed));
        }
    }
    Ok(steps)
}

/// Provides and prints what it may, and returns the rest. It looks again, because installing an inbox chooses a role's name.
pub(super) async fn carry_out(
    config: &Config,
    target: &RelayTarget,
    args: &ApplyArgs,
    outbox: &Admin,
    inboxes: &[(&Consumer, Admin)],
) -> anyhow::Result<Vec<Step>> {
    let mut rest = Vec::new();
    for database in Box::pin(survey((config, target, args), outbox, inboxes)).await? {
        let mut done = Vec::new();
        for needs in database.missing().await?.chunk_by(Need::goes_with) {
            let state = database.state(needs).await?;
            if state.is_allowed && state.has_objects && database.provide(needs).await? {
                done.push(database.step(needs, &state, true));
            } else {
                rest.push(database.step(needs, &state, false));
            }
        }
        print(&describe(&done))?;
    }
    Ok(rest)
}

/// What the catalogs say about a need, or about all those of one statement.
struct State {
    is_met: bool,
    /// This login may provide it.
    is_allowed: bool,
    /// The roles and the objects that the statement names exist.
    has_objects: bool,
    owner: Option<String>,
}

impl Database {
    async fn states(&self, needs: &[Need]) -> Result<Vec<State>, Error> {
        let questions = needs.iter().map(Need::question).collect::<Value>().to_string();
        let rows = self
            .admin
            .query(WHAT, Operation::Connect, include_str!("grants/state.sql"), &[&questions])
            .await?;
        let states = rows.iter().map(|row| State {
            is_met: row.get("is_met"),
            is_allowed: row.get("is_allowed"),
            has_objects: row.get("has_objects"),
            owner: row.get("owner"),
        });
        Ok(states.collect())
    }

    async fn state(&self, needs: &[Need]) -> Result<State, Error> {
        let states = self.states(needs).await?;
        Ok(State {
            is_met: states.iter().all(|state| state.is_met),
            is_allowed: states.iter().all(|state| state.is_allowed),
            has_objects: states.iter().all(|state| state.has_objects),
            owner: states.into_iter().find_map(|state| state.owner),
        })
    }

    async fn missing(&self) -> Result<Vec<Need>, Error> {
        let states = self.states(&self.needs).await?;
        Ok(self
            .needs
            .iter()
            .zip(states)
            .filter(|(_, state)| !state.is_met)
            .map(|(need, _)| need.clone())
            .collect())
    }

    /// Returns whether the needs are met afterwards. PostgreSQL only warns about some grants that it ignores.
    async fn provide(&self, needs: &[Need]) -> Result<bool, Error> {
        match self.admin.batch(WHAT, Operation::Create, &statement_to_run(needs)).await {
            Err(Error::Stop(problem)) if problem.reason == Reason::Rights => return Ok(false),
            result => result?,
        }
        Ok(self.state(needs).await?.is_met)
    }

    fn step(&self, needs: &[Need], state: &State, is_ours: bool) -> Step {
        let who = state.owner.as_ref().map_or_else(|| "an administrator".to_owned(), |owner| quoted(owner));
        Step {
            place: format!("the database {} at {}", self.admin.server().database(), self.admin.endpoint()),
            command: statement_to_print(needs, is_ours),
            left_to: (!is_ours).then_some(who),
            is_certain: true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_can_have_an_administrator_of_its_own() {
        let values = ["billing=owner".to_owned(), "admin".to_owned()];
        assert_eq!(admin_for("billing", &values), Some("owner"));
        assert_eq!(admin_for("bill", &values), Some("admin"));
        assert_eq!(admin_for("orders", &values[..1]), None);
    }
}
