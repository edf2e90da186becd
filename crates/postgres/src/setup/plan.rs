//! Compares the files in `sql/` with the catalog, and lists the steps that install or upgrade the schema.
//!
//! There are no migration scripts: a new database and one from any earlier release take the same path. The
//! schema version only keeps an older binary from replacing a newer release's functions.
//!
//! Most steps in those files are `if` blocks that state their own test and name, and may contain any SQL. Beyond those, this
//! module knows the statements that lock no table: schemas, tables, functions and privileges. A test fails if a file contains
//! anything else.

use std::collections::{BTreeSet, HashSet};

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::source_kind::Source;
use crate::sql::quote::comma_list;
use crate::sql::schema::{
    INBOX_SCRIPTS, PARTITIONED_SQL, POLLING_SQL, RELAY_SCRIPTS, ROLES_SQL, SQL_FILES, statements,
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
        Kind::Role(_) => false,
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
    let is_newer = wanted.iter().any(|object| is_version(object) && catalog.has_newer(object));
    wanted.retain(|object| match (component, &object.kind) {
        // Roles belong to the whole cluster. Their existence must not give them access to this database.
        (Component::Relay(_) | Component::Polling(_), Kind::Grant(role)) => {
            role == "public" || catalog.facts.contains(&format!("grant usage postrider {role}"))
        }
        (Component::Relay(_) | Component::Polling(_), Kind::Role(_)) => false,
        (Component::Roles(..), kind) => matches!(kind, Kind::Role(_) | Kind::Grant(_)),
        _ => true,
    });
    Ok(wanted.into_iter().filter_map(|object| catalog.step(object, is_newer)).collect())
}

impl Catalog {
    fn exists(&self, name: &str) -> bool {
        self.facts.contains(&format!("exists {name}"))
    }

    fn objects(&self, script: &str) -> Vec<Object> {
        objects(script, &self.due)
    }

    fn is_current(&self, object: &Object) -> bool {
        !object.is_due && object.facts.iter().all(|fact| self.facts.contains(fact))
    }

    fn relay_objects(&self, target: &RelayTarget, polling: bool) -> Vec<Object> {
        let mut wanted: Vec<Object> = RELAY_SCRIPTS.iter().flat_map(|script| self.objects(script)).collect();
        if self.exists("drop_outbox_partition") {
            wanted.extend(
                self.objects(PARTITIONED_SQL).into_iter().filter(|object| object.kind == Kind::Function),
            );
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
            Kind::Grant(_) | Kind::Upgrade(_) => return None,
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

/// The kind of an [`Object`].
#[derive(Clone, Debug, PartialEq, Eq)]
enum Kind {
    Schema,
    Table,
    Index,
    /// A change to an object of an earlier release, with the name of its step.
    Upgrade(String),
    Function,
    /// A role, with its plain `create role` statement.
    Role(String),
    /// Privileges for this role.
    Grant(String),
}

/// One object, and the SQL that creates or updates it.
#[derive(Clone, Debug)]
struct Object {
    kind: Kind,
    /// The unqualified name. For upgrades and grants, the name of the object that they belong to.
    name: String,
    /// The rows that [`CATALOG`] returns if the object is up to date.
    facts: Vec<String>,
    /// Whether the test of one of its steps has found something to do.
    is_due: bool,
    sql: String,
}

/// Describes the schema `postrider` as one text per fact. It needs no privileges.
const CATALOG: &str = "
with n as (select * from pg_namespace where nspname = 'postrider'),
c as (select c.* from pg_class c join n on c.relnamespace = n.oid),
p as (select p.* from pg_proc p join n on p.pronamespace = n.oid),
objects (name, acl) as (
    select nspname::text, coalesce(nspacl, acldefault('n', nspowner)) from n
    union all select relname::text, coalesce(relacl, acldefault('r', relowner)) from c
    union all select unnest(array[proname::text, proname || '/' || pronargs]), coalesce(proacl, acldefault('f', proowner)) from p
    union all select relname || '.' || attname, attacl from c join pg_attribute on attrelid = c.oid and attnum > 0)
select 'exists ' || name from objects
union all select 'body ' || proname || ' ' || prosrc from p
union all select 'setting ' || proname || ' ' || lower(split_part(setting, '=', 1)) from p, unnest(proconfig) setting
union all select 'protected ' || proname from p where not (prosecdef and has_function_privilege('public', oid, 'execute'))
union all select 'default ' || proname || ' ' || call[1]
    from p, regexp_matches(pg_get_function_arguments(p.oid), '([a-z0-9_.]+[(][)])', 'g') call
union all select concat_ws(' ', 'grant', lower(privilege_type), name, coalesce(rolname, 'public'))
    from objects cross join aclexplode(acl) left join pg_roles r on r.oid = grantee
    where grantee = 0 or starts_with(rolname, 'postrider')";

/// An `if` block of a script.
struct Block<'a> {
    /// The condition. That of a step is true if there is something to do.
    test: &'a str,
    /// The kind and name of the object, if the block is a step. Other blocks only make grants conditional, and the
    /// planner decides by itself which of those apply.
    step: Option<&'a str>,
    body: String,
}

impl<'a> Block<'a> {
    fn parse(sql: &'a str) -> Option<Self> {
        let (test, body) = sql.strip_prefix("if ")?.strip_suffix("\nend if")?.split_once(" then\n")?;
        let named = body.strip_prefix("    step := '").and_then(|rest| rest.split_once("';\n"));
        let (step, body) = named.map_or((None, body), |(step, body)| (Some(step), body));
        let lines: Vec<_> = body.lines().map(|line| line.strip_prefix("    ").unwrap_or(line)).collect();
        Some(Self { test, step, body: lines.join("\n") })
    }
}

/// The tests of a script's steps. Each is a Boolean expression that needs no privileges.
fn step_tests(script: &str) -> impl Iterator<Item = &str> {
    let blocks = statements(script).into_iter().filter_map(Block::parse);
    blocks.filter(|block| block.step.is_some()).map(|block| block.test)
}

/// The objects of a script, in order. `due` has those of its [`step_tests`] that are true.
fn objects(script: &str, due: &HashSet<&str>) -> Vec<Object> {
    let mut objects = Vec::new();
    for sql in statements(script) {
        let added = match Block::parse(sql) {
            Some(Block { test, step: Some(step), body }) => {
                add_step(&mut objects, step, body.trim_end_matches(';'), due.contains(test))
            }
            Some(Block { body, .. }) => grants_in(&body).map(|grants| objects.extend(grants)),
            None => add(&mut objects, sql),
        };
        added.unwrap_or_else(|| panic!("this statement must be a step with a test of its own: {sql}"));
    }
    objects
}

fn add_step(objects: &mut Vec<Object>, step: &str, sql: &str, is_due: bool) -> Option<()> {
    let (kind, name) = step.rsplit_once(' ')?;
    let name = first_name(name);
    let kind = match kind {
        "index" => Kind::Index,
        "role" => Kind::Role(sql[sql.find("create role ")?..].split(';').next()?.to_owned()),
        "function" if !is_due => return Some(()),
        "function" => Kind::Function,
        _ => Kind::Upgrade(step.to_owned()),
    };
    push(objects, Object { kind, name: name.to_owned(), facts: Vec::new(), is_due, sql: sql.to_owned() });
    Some(())
}

/// Appends an object. A step with the name of a function is joined with the definition next to it.
fn push(objects: &mut Vec<Object>, object: Object) {
    match objects.last_mut() {
        Some(last)
            if (&last.kind, &last.name) == (&object.kind, &object.name) && (last.is_due || object.is_due) =>
        {
            last.sql = format!("{};\n{}", last.sql, object.sql);
            last.facts.extend(object.facts);
            last.is_due |= object.is_due;
        }
        _ => objects.push(object),
    }
}

fn add(objects: &mut Vec<Object>, sql: &str) -> Option<()> {
    let object = |kind, name: &str, facts| Object {
        kind,
        name: name.to_owned(),
        facts,
        is_due: false,
        sql: sql.to_owned(),
    };
    let name_after = |prefix| sql.strip_prefix(prefix).map(first_name);
    let creations = [
        ("create schema if not exists ", Kind::Schema),
        ("create table if not exists ", Kind::Table),
        ("create unlogged table if not exists ", Kind::Table),
    ];
    if let Some((name, kind)) =
        creations.into_iter().find_map(|(prefix, kind)| Some((name_after(prefix)?, kind)))
    {
        objects.push(object(kind, name, vec![format!("exists {name}")]));
    } else if let Some(name) = name_after("create or replace function ") {
        push(objects, object(Kind::Function, name, function_facts(name, sql)?));
    } else if let Some(rest) = sql.strip_prefix("revoke execute on function ") {
        // The revocation is part of the function's step, so the function never exists without it.
        for name in split_list(rest.strip_suffix("from public")?) {
            let function = find_function(objects, first_name(name))?;
            function.sql = format!("{};\nrevoke execute on function {name} from public", function.sql);
            // A restore without privileges makes a SECURITY DEFINER function public again.
            function.facts.push(format!("protected {}", function.name));
        }
    } else {
        for grant in grants(sql)? {
            // A grant on a function, or a grant to PUBLIC, is part of the step that creates the object.
            let is_public = grant.kind == Kind::Grant("public".to_owned());
            match objects
                .iter_mut()
                .find(|one| one.name == grant.name && (is_public || one.kind == Kind::Function))
            {
                Some(target) => {
                    target.sql = format!("{};\n{}", target.sql, grant.sql);
                    target.facts.extend(grant.facts);
                }
                None => objects.push(grant),
            }
        }
    }
    Some(())
}

/// A function's body, and what a release may change without changing the body: the names of the settings in its SET
/// clauses, and the functions without arguments that the defaults of its parameters call.
fn function_facts(name: &str, sql: &str) -> Option<Vec<String>> {
    let mut parts = sql.split("$$");
    let (header, body) = (parts.next()?, parts.next()?);
    let code = header.lines().filter_map(|line| line.split("--").next());
    let words: Vec<_> = code.flat_map(str::split_whitespace).collect();
    let clauses = words.windows(2).filter_map(|pair| match (pair[0], pair[1].split_once("()")) {
        ("set", _) => Some(format!("setting {name} {}", pair[1])),
        (before, Some((call, _))) if before != "function" => {
            Some(format!("default {name} {}()", call.rsplit(['(', ',']).next()?))
        }
        _ => None,
    });
    Some(std::iter::once(format!("body {name} {body}")).chain(clauses).collect())
}

fn find_function<'a>(objects: &'a mut [Object], name: &str) -> Option<&'a mut Object> {
    objects.iter_mut().find(|object| object.kind == Kind::Function && object.name == name)
}

/// The objects of a script that consists of GRANT statements.
fn grants_in(script: &str) -> Option<Vec<Object>> {
    statements(script).into_iter().map(grants).collect::<Option<Vec<_>>>().map(|grants| grants.concat())
}

/// Parses a GRANT statement, and returns one [`Object`] for each combination of a database object and a role.
fn grants(sql: &str) -> Option<Vec<Object>> {
    let sql = sql.split_whitespace().collect::<Vec<_>>().join(" ");
    let (privileges, rest) = sql.strip_prefix("grant ")?.split_once(" on ")?;
    let (targets, roles) = rest.split_once(" to ")?;
    let class = ["schema ", "function "].into_iter().find(|class| targets.starts_with(class)).unwrap_or("");
    let mut grants = Vec::new();
    for target in split_list(&targets[class.len()..]) {
        let name = first_name(target);
        // The variants of an overloaded function have their own privileges, and differ in their number of arguments.
        let arguments =
            target.split_once('(').map(|(_, arguments)| format!("/{}", arguments.split(',').count()));
        let variant = arguments.unwrap_or_default();
        for role in split_list(roles) {
            let facts = split_list(privileges).flat_map(|privilege| match privilege.split_once(" (") {
                Some((privilege, columns)) => split_list(columns.trim_end_matches(')'))
                    .map(|column| format!("grant {privilege} {name}.{column} {role}"))
                    .collect(),
                None => vec![format!("grant {privilege} {name}{variant} {role}")],
            });
            grants.push(Object {
                kind: Kind::Grant(role.to_owned()),
                name: name.to_owned(),
                facts: facts.collect(),
                is_due: false,
                sql: format!("grant {privileges} on {class}{target} to {role}"),
            });
        }
    }
    Some(grants)
}

/// Splits at commas outside parentheses.
fn split_list(list: &str) -> impl Iterator<Item = &str> {
    let mut depth = 0;
    let is_separator = move |c| {
        depth += i32::from(c == '(') - i32::from(c == ')');
        c == ',' && depth == 0
    };
    list.split(is_separator).map(str::trim)
}

/// The identifier at the start of `text`, without the schema.
fn first_name(text: &str) -> &str {
    text.trim_start_matches("postrider.").split([' ', '(', '\n']).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn objects(script: &str) -> Vec<Object> {
        super::objects(script, &step_tests(script).collect())
    }

    #[test]
    fn a_step_is_due_if_its_own_test_is_true() {
        let script = "create or replace function postrider.f(a uuid default g()) as $$b$$;
if one then\n    step := 'function postrider.f';\n    anything;\n    at all;\nend if;
if two then\n    step := 'check of the table postrider.t';\n    alter table t add constraint c;\nend if;";
        assert_eq!(step_tests(script).collect::<Vec<_>>(), ["one", "two"]);
        let [function, check] = &super::objects(script, &["one"].into())[..] else { panic!("two objects") };
        assert!(function.is_due && function.sql.ends_with("$$;\nanything;\nat all"), "{function:?}");
        assert_eq!(function.facts, ["body f b", "default f g()"]);
        assert_eq!((check.is_due, &*check.name, &*check.sql), (false, "t", "alter table t add constraint c"));
        assert!(super::objects(script, &["two"].into())[0].sql.ends_with("$$"));
    }

    #[test]
    fn every_sql_file_is_embedded_and_understood() {
        let folder = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../sql")).expect("list sql/");
        assert_eq!(folder.count(), SQL_FILES.len());
        for (name, script) in SQL_FILES {
            let functions = objects(script).iter().filter(|object| object.kind == Kind::Function).count();
            assert_eq!(functions, script.matches("\ncreate or replace function ").count(), "{name}");
        }
    }

    #[test]
    fn inbox_functions_are_never_public() {
        let inbox = INBOX_SCRIPTS.iter().flat_map(|script| objects(script));
        for function in inbox.filter(|object| object.kind == Kind::Function) {
            let revoke = format!("revoke execute on function postrider.{} from public", function.name);
            assert!(function.sql.contains(&revoke), "{}", function.name);
        }
    }

    #[test]
    fn grants_are_split_by_role_and_column() {
        let grants = objects("grant select, update (a, b)\n on postrider.t to x, y;");
        assert_eq!(grants[0].facts, ["grant select t x", "grant update t.a x", "grant update t.b x"]);
        assert_eq!(grants[1].sql, "grant select, update (a, b) on postrider.t to y");
        let overloads = objects("grant execute on function postrider.f(text), postrider.f(text, text) to x;");
        assert_eq!(overloads[1].facts, ["grant execute f/2 x"]);
        assert_eq!(overloads[1].sql, "grant execute on function postrider.f(text, text) to x");
    }
}
