//! What is installed in the schema `postrider`. Reading it needs no privileges.

use std::collections::HashSet;
use std::sync::LazyLock;

use serde::Deserialize;

use super::object::{Definition, Fact, Kind, Object, Privilege};
use super::script;
use crate::connect::admin::Admin;
use crate::connect::roles::RoleNames;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::sql::quote::comma_list;
use crate::sql::schema::SQL_FILES;

/// The tests of the steps in all files.
static STEP_TESTS: LazyLock<Vec<&str>> =
    LazyLock::new(|| SQL_FILES.iter().flat_map(|(_, script)| script::step_tests(script)).collect());

pub(super) struct Catalog {
    installed: Vec<Installed>,
    /// The tests of the steps that have something to do.
    due: HashSet<&'static str>,
    roles: RoleNames,
}

/// The schema itself, a relation, or one variant of a function.
#[derive(Deserialize)]
struct Installed {
    name: String,
    /// Those of PUBLIC and of Postrider's roles.
    privileges: Vec<Privilege>,
    function: Option<Function>,
}

#[derive(Deserialize)]
pub(super) struct Function {
    pub(super) arguments: usize,
    /// The quoted name of the owner.
    pub(super) owner: String,
    /// Whether the current role has the owner's privileges.
    pub(super) may_alter: bool,
    is_public: bool,
    comment: Option<String>,
    pub(super) definition: Definition,
}

impl Catalog {
    pub(super) async fn read(admin: &Admin) -> Result<Self, Error> {
        let what = "check for existing objects";
        let rows = admin.query(what, Operation::Create, include_str!("catalog/describe.sql"), &[]).await?;
        let installed = rows.iter().map(|row| serde_json::from_str(row.get("object")));
        let installed = installed.collect::<Result<_, _>>().map_err(|error| Error::outage(what, error))?;

        let tests = STEP_TESTS.clone();
        let roles = RoleNames::read(admin).await?;
        let evaluate = roles.apply(&format!("select unnest(array[{}]) as is_due", comma_list(&tests)));
        let results = admin.query(what, Operation::Create, &evaluate, &[]).await?;
        let due = tests.into_iter().zip(results).filter(|(_, row)| row.get("is_due")).map(|(test, _)| test);
        Ok(Self { installed, due: due.collect(), roles })
    }

    /// The objects of a script, each with the result of its steps' tests and with this database's roles.
    pub(super) fn objects_of(&self, script: &str) -> Vec<Object> {
        let mut objects = script::objects(script, &self.due);
        for object in &mut objects {
            object.rename_roles(&self.roles);
            if let Kind::Grant(role) = &object.kind
                && object.name == "postrider"
                && !self.roles.is_sharing_allowed
                && !self.has_usage(role)
            {
                let check = require_unused(role);
                object.append(&check);
            }
        }
        objects
    }

    /// Whether nothing needs to be done for `object`.
    pub(super) fn is_current(&self, object: &Object) -> bool {
        let holds = |fact| self.named(&object.name).any(|installed| installed.has(fact));
        !object.is_due && object.facts.iter().all(holds)
    }

    pub(super) fn exists(&self, name: &str) -> bool {
        self.named(name).next().is_some()
    }

    /// The variants of a function.
    pub(super) fn functions(&self, name: &str) -> impl Iterator<Item = &Function> {
        self.named(name).filter_map(|installed| installed.function.as_ref())
    }

    /// Whether USAGE on the schema was granted to this role itself.
    pub(super) fn has_usage(&self, role: &str) -> bool {
        self.named("postrider").any(|schema| schema.privileges.contains(&Privilege::new("usage", None, role)))
    }

    fn named(&self, name: &str) -> impl Iterator<Item = &Installed> {
        self.installed.iter().filter(move |installed| installed.name == name)
    }
}

/// A statement that fails if another database has taken `role` since it was chosen. Two services may be set up at the same
/// time, and the script of `init --dry-run` may be run much later.
fn require_unused(role: &str) -> String {
    format!(
        "do $$ begin
    if exists (select from pg_shdepend join pg_database d on d.oid = dbid
        where refclassid = 'pg_authid'::regclass and refobjid = '{role}'::regrole and datname <> current_database()) then
        raise exception 'another database has just taken the role {role}; run postrider init again with the same options';
    end if;
end $$"
    )
}

impl Installed {
    fn has(&self, fact: &Fact) -> bool {
        match (fact, &self.function) {
            (Fact::Exists, _) => true,
            (Fact::Granted { privilege, overload: None }, _) => self.privileges.contains(privilege),
            (Fact::Granted { privilege, overload: Some(arguments) }, Some(function)) => {
                function.arguments == *arguments && self.privileges.contains(privilege)
            }
            (Fact::Definition(wanted), Some(function)) => function.definition.satisfies(wanted),
            (Fact::Comment(text), Some(function)) => function.comment.as_ref() == Some(text),
            (Fact::NotPublic, Some(function)) => !function.is_public,
            (_, None) => false,
        }
    }
}
