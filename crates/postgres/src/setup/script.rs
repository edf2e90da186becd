//! Parses the files in `sql/` into objects, each with the catalog facts that show it to be up to date.
//!
//! Most steps in those files are `if` blocks that state their own test and name, and may contain any SQL. Beyond those, this
//! module knows the statements that lock no table: schemas, tables, privileges, and functions with their comments. A test
//! fails if a file contains anything else.

use std::collections::HashSet;

use crate::sql::schema::statements;

/// The kind of an [`Object`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Kind {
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
    /// The comment on a table or a function.
    Comment,
}

/// One object, and the SQL that creates or updates it.
#[derive(Clone, Debug)]
pub(super) struct Object {
    pub(super) kind: Kind,
    /// The unqualified name. For upgrades, grants and comments, the name of the object that they belong to.
    pub(super) name: String,
    /// The rows that [`CATALOG`] returns if the object is up to date.
    pub(super) facts: Vec<String>,
    /// Whether the test of one of its steps has found something to do.
    pub(super) is_due: bool,
    pub(super) sql: String,
}

impl Object {
    /// The parameters of a function as `alter function` takes them, which is without defaults and results.
    pub(super) fn parameters(&self) -> Option<Vec<String>> {
        let (_, definition) =
            self.sql.split_once(&format!("create or replace function postrider.{}(", self.name))?;
        let code = definition.lines().filter_map(|line| line.split("--").next());
        let code = code.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ");
        let mut depth = 1;
        let end = code.find(|c| {
            depth += i32::from(c == '(') - i32::from(c == ')');
            depth == 0
        })?;
        let inputs = split_list(&code[..end])
            .filter(|parameter| !parameter.is_empty() && !parameter.starts_with("out "));
        Some(inputs.filter_map(|parameter| parameter.split(" default ").next()).map(str::to_owned).collect())
    }
}

/// Describes the schema `postrider` as one text per fact. It needs no privileges.
pub(super) const CATALOG: &str = "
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
union all select 'security ' || proname || case when prosecdef then ' definer' else ' invoker' end from p
union all select 'owner ' || proname || ' ' || proowner::regrole from p
union all select 'unowned ' || proname from p where not pg_has_role(proowner, 'usage')
union all select concat_ws(' ', 'comment', proname, obj_description(oid, 'pg_proc')) from p
union all select 'protected ' || proname from p where not has_function_privilege('public', oid, 'execute')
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
        let block = sql.strip_prefix("if ")?.strip_suffix("end if")?;
        let (test, step, body) = if let Some((head, rest)) = block.split_once("step :=") {
            let (name, body) = rest.split_once(';')?;
            (head.trim_end().strip_suffix("then")?, Some(name.trim().trim_matches('\'')), body)
        } else {
            let (test, body) = block.split_once("then\n")?;
            (test, None, body)
        };
        Some(Self { test: test.trim(), step, body: unindent(body) })
    }
}

/// Removes the indentation of the first line from all lines, for the output of `init --dry-run`.
fn unindent(text: &str) -> String {
    let text = text.trim_start_matches('\n').trim_end();
    let indentation = &text[..text.len() - text.trim_start().len()];
    text.lines().map(|line| line.strip_prefix(indentation).unwrap_or(line)).collect::<Vec<_>>().join("\n")
}

/// The tests of a script's steps. Each is a Boolean expression that needs no privileges.
pub(super) fn step_tests(script: &str) -> impl Iterator<Item = &str> {
    let blocks = statements(script).into_iter().filter_map(Block::parse);
    blocks.filter(|block| block.step.is_some()).map(|block| block.test)
}

/// The objects of a script, in order. `due` has those of its [`step_tests`] that are true.
pub(super) fn objects(script: &str, due: &HashSet<&str>) -> Vec<Object> {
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
        "comment on the table" => Kind::Comment,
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
    } else if let Some(name) = name_after("comment on function ") {
        let text = sql.split_once('\'')?.1.strip_suffix('\'')?.replace("''", "'");
        objects.push(object(Kind::Comment, name, vec![format!("comment {name} {text}")]));
    } else if let Some(rest) = sql.strip_prefix("revoke execute on function ") {
        // The revocation is part of the function's step, so the function never exists without it.
        for name in split_list(rest.strip_suffix("from public")?) {
            let function = find_function(objects, first_name(name))?;
            function.sql = format!("{};\nrevoke execute on function {name} from public", function.sql);
            // A restore without privileges makes the function public again.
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

/// A function's body, and what a release may change without changing the body: whether it runs as its owner, the names
/// of the settings in its SET clauses, and the functions without arguments that the defaults of its parameters call.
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
    let is_definer = words.windows(2).any(|pair| pair == ["security", "definer"]);
    let security = if is_definer { "definer" } else { "invoker" };
    let facts = [format!("body {name} {body}"), format!("security {name} {security}")];
    Some(facts.into_iter().chain(clauses).collect())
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
    use crate::sql::schema::{INBOX_SCRIPTS, SQL_FILES};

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
        assert_eq!(function.facts, ["body f b", "security f invoker", "default f g()"]);
        assert_eq!((check.is_due, &*check.name, &*check.sql), (false, "t", "alter table t add constraint c"));
        assert!(super::objects(script, &["two"].into())[0].sql.ends_with("$$"));
    }

    #[test]
    fn parameters_are_listed_without_defaults_and_results() {
        let script = "create or replace function postrider.f(
            a uuid default g(1, 2),  -- a comment, with (a parenthesis
            b numeric(9, 2), out c text
        ) language sql as $$b$$;
        create or replace function postrider.g() returns table (a text) language sql as $$b$$;";
        let [f, g] = &objects(script)[..] else { panic!("two objects") };
        assert_eq!(f.parameters().expect("a function"), ["a uuid", "b numeric(9, 2)"]);
        assert_eq!(g.parameters(), Some(Vec::new()));
    }

    #[test]
    fn a_step_does_not_depend_on_its_indentation() {
        for (outer, inner) in [("", ""), ("", "  "), ("", "\t"), ("    ", "        ")] {
            let script = format!(
                "{outer}if t then\n{inner}step := 'index postrider.i';\n{inner}a;\n{inner}b;\n{outer}end if;"
            );
            let [index] = &super::objects(&script, &["t"].into())[..] else { panic!("one object") };
            assert_eq!(
                (&index.kind, &*index.name, &*index.sql, index.is_due),
                (&Kind::Index, "i", "a;\nb", true)
            );
        }
    }

    #[test]
    fn every_sql_file_is_embedded_and_understood() {
        let folder = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../sql")).expect("list sql/");
        let folder = folder.flatten().filter(|file| file.file_name() != "README.md");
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
