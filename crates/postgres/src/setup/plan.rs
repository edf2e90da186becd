//! Compares the files in `sql/` with the catalog, and lists the steps that install or upgrade the schema.
//!
//! There are no migration scripts: a new database and one from any earlier release take the same path. The
//! schema version only keeps an older binary from replacing a newer release's functions.

use std::collections::{BTreeSet, HashSet};

use super::script::{CATALOG, Kind, Object, objects, step_tests};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::source_kind::Source;
use crate::sql::quote::comma_list;
use crate::sql::schema::{
    INBOX_SCRIPTS, PARTITIONED_SQL, POLLING_SQL, RELAY_SCRIPTS, ROLES_SQL, SQL_FILES, owned_like,
};
use crate::sql::target::{RelayTarget, TableName};

/// One step of `init`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Planned {
    /// The object's kind and name, such as `publication postrider`.
    pub object: String,
    /// Whether the object exists and is up to date.
    pub present: bool,
    /// The statement, without a semicolon.
    pub sql: String,
    /// The privileges needed to run it.
    pub(crate) needs: Needs,
}

impl Planned {
    /// Whether the step creates a table or adds columns to one.
    pub(super) fn adds_columns(&self) -> bool {
        !self.present && (self.sql.starts_with("create table ") || self.object.starts_with("columns of "))
    }

    /// Whether the step creates or replaces this table or function of the schema `postrider`.
    fn writes(&self, name: &str) -> bool {
        !self.present && self.object.ends_with(&format!(" postrider.{name}"))
    }
}

/// The privileges needed to create an object, which determine the advice for SQLSTATE 42501.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Needs {
    /// CREATE on the database.
    Database,
    /// CREATE on the schema `postrider`, and ownership of its objects.
    Schema,
    /// CREATE on the database, and ownership of these tables.
    Tables(Vec<TableName>),
    /// CREATEROLE, to run this statement.
    Role(String),
    /// REPLICATION.
    Replication,
}

/// A set of objects that is installed in one transaction.
#[derive(Clone, Copy)]
pub(super) enum Component<'a> {
    /// The relay's tables and functions, and the grants of roles that are already set up in this database.
    Relay(&'a RelayTarget),
    /// The same, and `polling.sql`.
    Polling(&'a RelayTarget),
    /// The roles of `roles.sql` with their grants.
    Roles(&'a RelayTarget, Source),
    Inbox,
}

struct Catalog {
    /// The result of [`CATALOG`].
    facts: HashSet<String>,
    /// The tests of the steps that have something to do.
    due: HashSet<&'static str>,
}

async fn catalog(admin: &Admin) -> Result<Catalog, Error> {
    let what = "check for existing objects";
    let rows = admin.query(what, Operation::Create, CATALOG, &[]).await?;
    let tests: Vec<_> = SQL_FILES.iter().flat_map(|(_, script)| step_tests(script)).collect();
    let evaluate = format!("select unnest(array[{}]) as is_due", comma_list(&tests));
    let results = admin.query(what, Operation::Create, &evaluate, &[]).await?;
    let due = tests.into_iter().zip(results).filter(|(_, row)| row.get("is_due")).map(|(test, _)| test);
    Ok(Catalog { facts: rows.iter().map(|row| row.get(0)).collect(), due: due.collect() })
}

/// Lists the objects that are missing, or whose definition or privileges for PUBLIC differ from the SQL files. The
/// list is empty if another release installed the schema.
pub(crate) async fn changed_objects(admin: &Admin, target: &RelayTarget) -> Result<Vec<String>, Error> {
    let catalog = catalog(admin).await?;
    let mut changed = catalog.relay_objects(target, catalog.exists("poller"));
    changed.retain(|object| match &object.kind {
        Kind::Role(_) | Kind::Comment => false,
        Kind::Grant(role) if role != "public" => false,
        _ => object.name != "outbox" && !catalog.is_current(object),
    });
    if changed.iter().any(is_version) {
        return Ok(Vec::new());
    }
    Ok(changed.into_iter().map(|object| object.name).collect::<BTreeSet<_>>().into_iter().collect())
}

/// Lists the steps that install or upgrade `component`.
pub(super) async fn steps(admin: &Admin, component: Component<'_>) -> Result<Vec<Planned>, Error> {
    let catalog = catalog(admin).await?;
    let mut wanted = match component {
        Component::Inbox => INBOX_SCRIPTS.iter().flat_map(|script| catalog.objects(script)).collect(),
        Component::Relay(target) | Component::Roles(target, Source::Wal) => {
            catalog.relay_objects(target, catalog.exists("poller"))
        }
        Component::Polling(target) | Component::Roles(target, Source::Polling) => {
            catalog.relay_objects(target, true)
        }
    };
    // The version comes last, so that a partly applied `--dry-run` script does not claim to be complete.
    wanted.sort_by_key(is_version);
    let is_newer = wanted
        .iter()
        .any(|object| object.kind == Kind::Function && is_version(object) && catalog.has_newer(object));
    wanted.retain(|object| match (component, &object.kind) {
        // Roles belong to the whole cluster. Their existence must not give them access to this database.
        (Component::Relay(_) | Component::Polling(_), Kind::Grant(role)) => {
            role == "public" || catalog.facts.contains(&format!("grant usage postrider {role}"))
        }
        (Component::Relay(_) | Component::Polling(_), Kind::Role(_)) => false,
        (Component::Roles(..), kind) => matches!(kind, Kind::Role(_) | Kind::Grant(_)),
        _ => true,
    });
    let (mut steps, mut comments) = (Vec::<Planned>::new(), Vec::new());
    for object in wanted {
        if object.kind != Kind::Comment {
            steps.extend(catalog.step(object, is_newer));
        } else if !is_newer && catalog.needs_comment(&object) {
            // A comment is part of the step that writes its object. The other comments share one step.
            match steps.last_mut().filter(|step| step.writes(&object.name)) {
                Some(step) => step.sql = format!("{};\n{}", step.sql, object.sql),
                None => comments.push(object.sql),
            }
        }
    }
    if !comments.is_empty() {
        let object = "comments on the tables and functions".to_owned();
        steps.push(Planned { object, present: false, sql: comments.join(";\n"), needs: Needs::Schema });
    }
    Ok(steps)
}

impl Catalog {
    fn exists(&self, name: &str) -> bool {
        self.facts.contains(&format!("exists {name}"))
    }

    /// The objects of a script. As in the script's frame, a new one goes to the owner of the existing functions. Those may
    /// run as their owner and must be able to use it, and no new function may run as a more powerful role.
    fn objects(&self, script: &str) -> Vec<Object> {
        let mut objects = objects(script, &self.due);
        let Some(existing_owner) = owned_like(script).find_map(|function| self.owner_of(function)) else {
            return objects;
        };
        for object in &mut objects {
            if let Some(new) = self.name_if_new(object) {
                // A function that gets another parameter keeps its owner.
                let owner = self.owner_of(&object.name).unwrap_or(existing_owner);
                object.sql = format!("{};\nalter {new} owner to {owner}", object.sql);
            }
        }
        objects
    }

    /// The quoted name of a function's owner.
    fn owner_of(&self, function: &str) -> Option<&str> {
        let prefix = format!("owner {function} ");
        self.facts.iter().filter_map(|fact| fact.strip_prefix(&prefix)).min()
    }

    /// The kind and the name of a table or function that does not exist yet, as `alter` takes them.
    fn name_if_new(&self, object: &Object) -> Option<String> {
        let name = &object.name;
        match object.kind {
            Kind::Table if !self.exists(name) => Some(format!("table postrider.{name}")),
            Kind::Function => {
                let parameters = object.parameters()?;
                let is_new = !self.exists(&format!("{name}/{}", parameters.len()));
                is_new.then(|| format!("function postrider.{name}({})", comma_list(&parameters)))
            }
            _ => None,
        }
    }

    fn is_current(&self, object: &Object) -> bool {
        !object.is_due && object.facts.iter().all(|fact| self.facts.contains(fact))
    }

    /// Whether a comment is missing or outdated, and the current role may set it. Nothing depends on a comment, so `init`
    /// does not require ownership for one. The step of a table's comment has that condition in its own test.
    fn needs_comment(&self, comment: &Object) -> bool {
        let is_unowned = self.facts.contains(&format!("unowned {}", comment.name));
        !self.is_current(comment) && !is_unowned
    }

    fn relay_objects(&self, target: &RelayTarget, polling: bool) -> Vec<Object> {
        let mut wanted: Vec<Object> = RELAY_SCRIPTS.iter().flat_map(|script| self.objects(script)).collect();
        if self.exists("drop_outbox_partition") {
            let partitioned = self.objects(PARTITIONED_SQL).into_iter();
            wanted.extend(partitioned.filter(|object| matches!(object.kind, Kind::Function | Kind::Comment)));
        }
        if polling {
            wanted.extend(self.objects(POLLING_SQL));
            wanted.extend(self.objects(&ROLES_SQL.replace("login replication", "login")));
        } else {
            let polling_tables = ["poller", "captured", "captured_seq_seq"];
            let roles = self.objects(ROLES_SQL).into_iter();
            wanted.extend(roles.filter(|object| !polling_tables.contains(&&*object.name)));
        }
        if !target.tables().contains(&TableName::default_outbox()) {
            wanted.retain(|object| !matches!(&*object.name, "outbox" | "emit" | "schedule"));
        }
        wanted
    }

    /// Whether the installed version function returns a higher number than this release's.
    fn has_newer(&self, function: &Object) -> bool {
        let prefix = format!("body {} ", function.name);
        let version =
            |fact: &String| fact.strip_prefix(&prefix)?.split_whitespace().last()?.parse::<u32>().ok();
        self.facts.iter().find_map(version) > function.facts.iter().find_map(version)
    }

    /// The step for one object. Upgrades and most grants are listed only if they are missing.
    fn step(&self, object: Object, keep_functions: bool) -> Option<Planned> {
        let is_current = self.is_current(&object);
        let Object { kind, name, sql, .. } = object;
        let exists = self.exists(&name);
        let present = is_current || (keep_functions && exists && kind == Kind::Function);
        let object = match &kind {
            Kind::Schema => format!("schema {name}"),
            Kind::Table => format!("table postrider.{name}"),
            Kind::Index => format!("index postrider.{name}"),
            Kind::Function if exists && !present => format!("new version of the function postrider.{name}"),
            Kind::Function => format!("function postrider.{name}"),
            Kind::Role(_) => format!("role {name}"),
            Kind::Grant(role) if name == "postrider" => format!("usage of the schema for {role}"),
            Kind::Grant(role) if !present => format!("privileges on postrider.{name} for {role}"),
            Kind::Upgrade(step) if !present => step.clone(),
            Kind::Grant(_) | Kind::Upgrade(_) | Kind::Comment => return None,
        };
        let needs = match kind {
            Kind::Schema => Needs::Database,
            Kind::Role(statement) => Needs::Role(statement),
            _ => Needs::Schema,
        };
        Some(Planned { object, present, sql, needs })
    }
}

fn is_version(object: &Object) -> bool {
    object.name.ends_with("schema_version")
}
