//! The files of `sql/`, embedded in the binary, and the outbox DDL that suggested fixes are derived from.

use crate::sql::quote::quoted;
use crate::sql::target::{RelayTarget, TableName};

/// The relay's schema, tables and functions.
pub const SCHEMA_SQL: &str = include_str!("../../../../sql/schema.sql");

/// The roles and their grants.
pub const ROLES_SQL: &str = include_str!("../../../../sql/roles.sql");

const COVERAGE_SQL: &str = include_str!("../../../../sql/coverage.sql");
pub(crate) const POLLING_SQL: &str = include_str!("../../../../sql/polling.sql");
const INBOX_SQL: &str = include_str!("../../../../sql/inbox.sql");
const DEFERRED_SQL: &str = include_str!("../../../../sql/inbox_deferred.sql");
pub(crate) const PARTITIONED_SQL: &str = include_str!("../../../../sql/outbox_partitioned.sql");

/// The scripts that `postrider init` always installs, in order.
pub(crate) const RELAY_SCRIPTS: &[&str] = &[SCHEMA_SQL, COVERAGE_SQL];

/// The scripts that `postrider init --inbox` installs, in order.
pub(crate) const INBOX_SCRIPTS: &[&str] = &[INBOX_SQL, DEFERRED_SQL];

/// Every file of `sql/`: its name without the extension, and its content. All of them are idempotent.
pub const SQL_FILES: &[(&str, &str)] = &[
    ("schema", SCHEMA_SQL),
    ("coverage", COVERAGE_SQL),
    ("roles", ROLES_SQL),
    ("inbox", INBOX_SQL),
    ("outbox_partitioned", PARTITIONED_SQL),
    ("polling", POLLING_SQL),
    ("inbox_deferred", DEFERRED_SQL),
];

/// Returns a row if the schema has a relation named `$1`. Unlike `to_regclass`, it needs no privilege.
pub(crate) const RELATION: &str = "select from pg_class c join pg_namespace n on n.oid = c.relnamespace
    where n.nspname = 'postrider' and c.relname = $1";

const CREATE_TABLE: &str = "create table if not exists ";

/// The statement that creates a table of the schema `postrider`.
pub(crate) fn create_table(table: &str) -> &'static str {
    let prefix = format!("{CREATE_TABLE}postrider.{table} (");
    statements(SCHEMA_SQL)
        .into_iter()
        .find(|sql| sql.starts_with(&prefix))
        .expect("schema.sql defines the table")
}

/// Whether a file defines a `table` or a `function` of this name in the schema `postrider`.
pub(crate) fn defines(kind: &str, name: &str) -> bool {
    let definitions =
        [format!("{kind} postrider.{name}("), format!("{kind} if not exists postrider.{name} (")];
    SQL_FILES.iter().any(|(_, script)| definitions.iter().any(|definition| script.contains(definition)))
}

/// Whether `init` adds a column of this name to a table of an earlier release.
pub(crate) fn adds_column(name: &str) -> bool {
    SQL_FILES.iter().any(|(_, script)| script.contains(&format!("add column if not exists {name} ")))
}

/// A one-line statement that creates the standard outbox table under another name. It omits `due_at`, which the
/// relay would ignore there.
pub(crate) fn create_outbox(table: &TableName) -> String {
    let lines = create_table("outbox").lines().map(|line| line.split("--").next().unwrap_or_default());
    let lines = lines.filter(|line| !line.trim_start().starts_with("due_at "));
    let words: Vec<&str> = lines.flat_map(str::split_whitespace).collect();
    let columns = words.join(" ").replacen(&format!("{CREATE_TABLE}postrider.outbox"), "", 1);
    format!("create table {table}{columns}")
}

/// The statement that adds a missing outbox column, if adding it is a useful fix.
pub fn add_column(target: &RelayTarget, table: &TableName, column: &str) -> Option<String> {
    let kind = outbox_column(column).unwrap_or_else(|| "text".to_owned());
    target.may_add(column).then(|| format!("alter table {table} add column {} {kind}", quoted(column)))
}

/// The definition of a standard outbox column, relaxed so that it can be added to a table with rows.
fn outbox_column(name: &str) -> Option<String> {
    let lines = create_table("outbox").lines().map(|line| line.split("--").next().unwrap_or_default().trim());
    let mut kinds = lines.filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let kind = kinds.next()?.split(" check ").next()?.trim().trim_end_matches(',');
    let kind = kind.replace("primary key", "not null");
    Some(if kind.contains(" default ") { kind } else { kind.replace(" not null", "") })
}

/// Splits a file of `sql/` into the head of its frame, its statements, and the end of its frame.
fn unframe(script: &str) -> Option<(&str, &str, &str)> {
    let (head, rest) = script.split_once("\n-- The statements begin here.\n")?;
    let (statements, end) = rest.split_once("\n-- The statements end here.\n")?;
    Some((head, statements, end))
}

const OWNED_LIKE: &str = "\n    owned_like constant text[] := '{";

/// The functions that a file's frame names. The file's new objects go to the owner of the first one that exists.
pub(crate) fn owned_like(script: &str) -> impl Iterator<Item = &str> {
    let list = script.split_once(OWNED_LIKE).and_then(|(_, rest)| rest.split('}').next());
    list.unwrap_or_default().split_terminator(", ")
}

/// Splits a script into statements, without its frame, leading comments and final semicolons. A statement ends at a line
/// that ends with a semicolon outside `$$` quotes, and an `if` block at the first such line that is `end if`.
pub(crate) fn statements(script: &str) -> Vec<&str> {
    let script = unframe(script).map_or(script, |(_, statements, _)| statements);
    let mut statements = Vec::new();
    let (mut start, mut offset, mut in_body) = (None, 0, false);
    for line in script.split_inclusive('\n') {
        // Most lines are inside a function's body, and cannot end a statement.
        if in_body && !line.contains('$') {
            offset += line.len();
            continue;
        }
        let code = line.split("--").next().unwrap_or_default().trim_end();
        if !code.is_empty() {
            let first = *start.get_or_insert(offset + code.len() - code.trim_start().len());
            in_body ^= code.matches("$$").count() % 2 == 1;
            let end = if script[first..].starts_with("if ") {
                code.trim_start() == "end if;"
            } else {
                code.ends_with(';')
            };
            if !in_body && end {
                statements.push(&script[first..offset + code.len() - 1]);
                start = None;
            }
        }
        offset += line.len();
    }
    statements
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standard_columns_can_be_added_to_a_table_with_rows() {
        for (name, kind) in [
            ("event_type", Some("text")),
            ("event_version", Some("integer not null default 1")),
            ("payload", Some("json")),
            ("content_type", Some("text")),
            ("due_at", Some("timestamptz")),
            ("event", None),
        ] {
            assert_eq!(outbox_column(name).as_deref(), kind, "{name}");
        }
    }

    #[test]
    fn the_default_id_is_that_of_uuidv7() {
        let column = outbox_column("id").expect("the column id");
        let default = column.strip_prefix("uuid not null default ").expect("a default");
        assert!(SCHEMA_SQL.contains(&format!("    return {default};")), "{default}");
        assert!(SCHEMA_SQL.contains(&format!("set default\n        {default};")), "{default}");
    }

    const END_OF_CHOICE: &str = "    -- The choice of roles ends here.\n";

    #[test]
    fn all_files_that_grant_to_roles_choose_them_in_the_same_way() {
        let choice = |script| {
            let (before, rest) = unframe(script)?.2.split_once(END_OF_CHOICE)?.0.split_once(":= '{")?;
            Some((before, rest.split_once('}')?.1))
        };
        assert!(choice(ROLES_SQL).is_some());
        for &(name, script) in SQL_FILES {
            assert_eq!(
                choice(script),
                choice(ROLES_SQL).filter(|_| script.contains(" to postrider_")),
                "{name}"
            );
        }
    }

    #[test]
    fn all_files_have_the_same_frame() {
        let frame = |script| {
            let (head, _, end) = unframe(script)?;
            let (before, rest) = head.split_once("\ndo $file$")?.1.split_once(OWNED_LIKE)?;
            Some((before, rest.split_once('}')?.1, end.rsplit(END_OF_CHOICE).next()?))
        };
        assert!(frame(SCHEMA_SQL).is_some());
        for (name, script) in SQL_FILES {
            assert_eq!(frame(script), frame(SCHEMA_SQL), "{name}");
            assert!(owned_like(script).all(|function| defines("function", function)), "{name}");
        }
    }

    #[test]
    fn semicolons_in_comments_and_bodies_do_not_end_a_statement() {
        assert_eq!(statements("-- a;\nb; -- c\n\ndo $$\nd;\n\n$$;\n"), ["b", "do $$\nd;\n\n$$"]);
    }

    #[test]
    fn an_outbox_of_another_name_is_one_line() {
        let statement = create_outbox(&"shop.\"Events\"".parse().expect("a table name"));
        assert!(statement.starts_with("create table shop.\"Events\" ( id uuid primary key"), "{statement}");
        assert!(statement.ends_with("* 1000000 )") && !statement.contains('\n'), "{statement}");
        assert!(!statement.contains("due_at"), "{statement}");
    }
}
