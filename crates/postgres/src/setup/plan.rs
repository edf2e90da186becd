//! Compares the files in `sql/` with the catalog, and lists the steps that install or upgrade the schema.
//!
//! There are no migration scripts: a new database and one from any earlier release take the same path. The
//! schema version only keeps an older binary from replacing a newer release's functions.

use std::collections::BTreeSet;

use super::catalog::Catalog;
use super::component::Component;
use super::object::{Definition, Kind, Object, PUBLIC};
use crate::connect::admin::Admin;
use crate::error::Error;
use crate::preflight::source_kind::Source;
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

/// The privileges needed to create an object, which determine the advice for SQLSTATE 42501.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Needs {
    /// CREATE on the database.
    Database,
    /// CREATE on the schema `postrider`, and ownership of its objects.
    Schema,
    /// The same, and CREATE on the schema for the role with this quoted name, which receives the object.
    NewOwner(String),
    /// CREATE on the database, and ownership of these tables.
    Tables(Vec<TableName>),
    /// CREATEROLE, to run this statement.
    Role(String),
    /// REPLICATION.
    Replication,
}

/// Lists the steps that install or upgrade `component`.
pub(super) async fn steps(admin: &Admin, component: Component<'_>) -> Result<Vec<Planned>, Error> {
    let catalog = Catalog::read(admin).await?;
    let mut objects = component.objects(&catalog);
    // The version comes last, so that a partly applied `--dry-run` script does not claim to be complete.
    objects.sort_by_key(Object::is_version);
    let is_newer = objects.iter().any(|object| has_higher_version(&catalog, object));
    let planner = Planner { catalog, is_newer };
    objects.retain(|object| object.kind != Kind::Comment || planner.writes_comment(object));
    Ok(planner.steps(objects))
}

/// Whether installing `component` creates a table or a column that a publication could send.
pub(super) async fn adds_columns(admin: &Admin, component: Component<'_>) -> Result<bool, Error> {
    let catalog = Catalog::read(admin).await?;
    let can_be_published = |kind: &Kind| matches!(kind, Kind::Table { is_logged: true } | Kind::Columns);
    let objects = component.objects(&catalog);
    Ok(objects.iter().any(|object| can_be_published(&object.kind) && !catalog.is_current(object)))
}

/// Lists the objects that are missing, or whose definition or privileges for PUBLIC differ from the SQL files. The
/// list is empty if another release installed the schema.
pub async fn changed_objects(admin: &Admin, target: &RelayTarget) -> Result<Vec<String>, Error> {
    let catalog = Catalog::read(admin).await?;
    let mut changed = Component::Relay(target, Source::Wal).objects(&catalog);
    changed.retain(|object| !may_be_customized(object) && !catalog.is_current(object));
    if changed.iter().any(Object::is_version) {
        return Ok(Vec::new());
    }
    Ok(changed.into_iter().map(|object| object.name).collect::<BTreeSet<_>>().into_iter().collect())
}

/// Whether a difference from the files is no sign of damage: the outbox, comments and the privileges of roles.
fn may_be_customized(object: &Object) -> bool {
    match &object.kind {
        Kind::Comment => true,
        Kind::Grant(role) if role != PUBLIC => true,
        _ => object.name == "outbox",
    }
}

/// Whether `object` is a version function, and the installed one returns a higher number.
fn has_higher_version(catalog: &Catalog, object: &Object) -> bool {
    let Some(ours) = object.definition().filter(|_| object.is_version()).and_then(Definition::version) else {
        return false;
    };
    catalog.functions(&object.name).any(|installed| installed.definition.version() > Some(ours))
}

struct Planner {
    catalog: Catalog,
    /// Whether a later release has installed the schema. Its functions and comments are then left alone.
    is_newer: bool,
}

impl Planner {
    /// A comment is part of the step that writes its object, which it follows in the file. The other comments share
    /// one step.
    fn steps(&self, objects: Vec<Object>) -> Vec<Planned> {
        let (mut steps, mut comments) = (Vec::new(), Vec::new());
        let mut objects = objects.into_iter().peekable();
        while let Some(mut object) = objects.next() {
            if object.kind == Kind::Comment {
                comments.push(object.sql);
                continue;
            }
            let present = self.is_present(&object);
            let is_its_comment = |next: &Object| next.kind == Kind::Comment && next.name == object.name;
            if !present && let Some(comment) = objects.next_if(is_its_comment) {
                object.append(&comment.sql);
            }
            if !present || is_listed_if_present(&object) {
                let (description, needs) = (self.describe(&object, present), needs(&object));
                steps.push(Planned { object: description, present, sql: object.sql, needs });
            }
        }
        if !comments.is_empty() {
            let object = "comments on the tables and functions".to_owned();
            steps.push(Planned { object, present: false, sql: comments.join(";\n"), needs: Needs::Schema });
        }
        steps
    }

    fn is_present(&self, object: &Object) -> bool {
        let is_kept = self.is_newer && object.kind == Kind::Function && self.catalog.exists(&object.name);
        is_kept || self.catalog.is_current(object)
    }

    /// Whether a comment is missing or outdated, and the current role may set it. Nothing depends on a comment, so `init`
    /// does not require ownership for one. The step of a table's comment has that condition in its own test.
    fn writes_comment(&self, comment: &Object) -> bool {
        let may_alter = self.catalog.functions(&comment.name).all(|function| function.may_alter);
        !self.is_newer && may_alter && !self.catalog.is_current(comment)
    }

    /// What `init` prints for an object.
    fn describe(&self, object: &Object, present: bool) -> String {
        let name = &object.name;
        match &object.kind {
            Kind::Schema => format!("schema {name}"),
            Kind::Table { .. } => format!("table postrider.{name}"),
            Kind::Index => format!("index postrider.{name}"),
            Kind::Columns => format!("columns of the table postrider.{name}"),
            Kind::Upgrade(step) => step.clone(),
            Kind::Function if !present && self.catalog.exists(name) => {
                format!("new version of the function postrider.{name}")
            }
            Kind::Function => format!("function postrider.{name}"),
            Kind::Role(_) => format!("role {name}"),
            Kind::Grant(role) if is_schema(object) => format!("usage of the schema for {role}"),
            Kind::Grant(role) => format!("privileges on postrider.{name} for {role}"),
            Kind::Comment => format!("comment on postrider.{name}"),
        }
    }
}

/// A current schema has no trace of its upgrades, and its grants are too many to list. That of USAGE stands for them.
fn is_listed_if_present(object: &Object) -> bool {
    match object.kind {
        Kind::Schema | Kind::Table { .. } | Kind::Index | Kind::Function | Kind::Role(_) => true,
        Kind::Grant(_) => is_schema(object),
        Kind::Columns | Kind::Upgrade(_) | Kind::Comment => false,
    }
}

fn is_schema(object: &Object) -> bool {
    object.name == "postrider"
}

fn needs(object: &Object) -> Needs {
    match (&object.kind, &object.new_owner) {
        (Kind::Schema, _) => Needs::Database,
        (Kind::Role(statement), _) => Needs::Role(statement.clone()),
        (_, Some(owner)) => Needs::NewOwner(owner.clone()),
        (_, None) => Needs::Schema,
    }
}
