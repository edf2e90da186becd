//! Reads the objects that a file in `sql/` defines, so that `init` can compare them with the catalog.
//!
//! This is not a general SQL parser. It knows the idempotent statements that those files use, and a test fails
//! if one of them contains anything else.

use crate::sql::schema::statements;

/// The kind of an [`Object`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Schema,
    Table,
    Index,
    /// Columns added to a table after its first release.
    Columns,
    Function,
    /// A role, with its plain `create role` statement.
    Role(String),
    /// Privileges for this role.
    Grant(String),
}

/// One object, and the SQL that creates or updates it.
#[derive(Clone, Debug)]
pub(super) struct Object {
    pub(super) kind: Kind,
    /// The unqualified name. For columns and grants, the name of the object that they belong to.
    pub(super) name: String,
    /// The rows that [`CATALOG`] returns if the object is up to date.
    pub(super) facts: Vec<String>,
    pub(super) sql: String,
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
union all select 'protected ' || proname from p where not (prosecdef and has_function_privilege('public', oid, 'execute'))
union all select 'fires ' || proname from p join pg_trigger on tgfoid = p.oid where tgenabled = 'A'
union all select 'role ' || rolname from pg_roles where starts_with(rolname, 'postrider')
union all select concat_ws(' ', 'grant', lower(privilege_type), name, coalesce(rolname, 'public'))
    from objects cross join aclexplode(acl) left join pg_roles r on r.oid = grantee
    where grantee = 0 or starts_with(rolname, 'postrider')";

/// The objects of a script, in order.
pub(super) fn objects(script: &str) -> Vec<Object> {
    let mut objects = Vec::new();
    for sql in statements(script) {
        add(&mut objects, sql).unwrap_or_else(|| panic!("init does not support this statement: {sql}"));
    }
    objects
}

fn add(objects: &mut Vec<Object>, sql: &str) -> Option<()> {
    let object = |kind, name: &str, facts| Object { kind, name: name.to_owned(), facts, sql: sql.to_owned() };
    let name_after = |prefix| sql.strip_prefix(prefix).map(first_name);
    let creations = [
        ("create schema if not exists ", Kind::Schema),
        ("create table if not exists ", Kind::Table),
        ("create unlogged table if not exists ", Kind::Table),
        ("create index if not exists ", Kind::Index),
        ("create unique index if not exists ", Kind::Index),
    ];
    if let Some((name, kind)) =
        creations.into_iter().find_map(|(prefix, kind)| Some((name_after(prefix)?, kind)))
    {
        objects.push(object(kind, name, vec![format!("exists {name}")]));
    } else if sql.starts_with("create or replace trigger ")
        || (sql.starts_with("alter table ") && sql.contains(" enable always trigger "))
    {
        // A trigger is part of the step of its function, which precedes it.
        let function = objects.last_mut().filter(|last| last.kind == Kind::Function)?;
        function.sql = format!("{};\n{sql}", function.sql);
        function.facts.push(format!("fires {}", function.name));
    } else if let Some(table) = name_after("alter table ") {
        const ADD: &str = "add column if not exists ";
        let columns = sql.split_once(ADD)?.1.split(ADD);
        let facts = columns.map(|column| format!("exists {table}.{}", first_name(column)));
        objects.push(object(Kind::Columns, table, facts.collect()));
    } else if let Some(name) = name_after("create or replace function ") {
        let mut function = object(Kind::Function, name, function_facts(name, sql)?);
        if let Some(upgrade) = objects.pop_if(|last| last.kind == Kind::Function && last.name == name) {
            function.sql = format!("{};\n{sql}", upgrade.sql);
        }
        objects.push(function);
    } else if let Some((_, rest)) =
        sql.strip_prefix("do $$").and_then(|body| body.split_once("drop function "))
    {
        // This block changes a function's parameters. It becomes part of the step of the definition that follows it.
        objects.push(object(Kind::Function, first_name(rest), Vec::new()));
    } else if let Some(rest) = sql.strip_prefix("revoke execute on function ") {
        // The revocation is part of the function's step, so the function never exists without it.
        for name in split_list(rest.strip_suffix("from public")?) {
            let function = find_function(objects, first_name(name))?;
            function.sql = format!("{};\nrevoke execute on function {name} from public", function.sql);
            // A restore without privileges makes a SECURITY DEFINER function public again.
            function.facts.push(format!("protected {}", function.name));
        }
    } else if sql.starts_with("grant ") {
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
    } else if let Some(body) = sql.strip_prefix("do $$") {
        // A DO block makes roles and grants conditional for psql. The planner evaluates such conditions itself.
        let count = objects.len();
        let code: Vec<&str> = body.lines().filter_map(|line| line.split("--").next()).collect();
        for inner in code.join("\n").split(';') {
            if let Some((_, role)) = inner.split_once("create role ") {
                let (kind, name) = (Kind::Role(format!("create role {role}")), first_name(role));
                objects.push(object(kind, name, vec![format!("role {name}")]));
            } else if let Some(start) = inner.find("grant ") {
                objects.extend(grants(&inner[start..])?);
            }
        }
        return (objects.len() > count).then_some(());
    } else if !matches!(sql, "begin" | "commit") {
        return None;
    }
    Some(())
}

/// A function's body and the names of the settings in its SET clauses, which a release may add without changing the body.
fn function_facts(name: &str, sql: &str) -> Option<Vec<String>> {
    let mut parts = sql.split("$$");
    let (header, body) = (parts.next()?, parts.next()?);
    let code = header.lines().filter_map(|line| line.split("--").next());
    let words: Vec<_> = code.flat_map(str::split_whitespace).collect();
    let settings =
        words.windows(2).filter(|pair| pair[0] == "set").map(|pair| format!("setting {name} {}", pair[1]));
    Some(std::iter::once(format!("body {name} {body}")).chain(settings).collect())
}

fn find_function<'a>(objects: &'a mut [Object], name: &str) -> Option<&'a mut Object> {
    objects.iter_mut().find(|object| object.kind == Kind::Function && object.name == name)
}

/// Splits a GRANT into one object per target and role.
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
