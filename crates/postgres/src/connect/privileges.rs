//! The rights that a relay has in the schema `postrider`: the one list, which `roles.sql` grants.

use serde::Deserialize;

/// A table, the rights without which no relay runs, and those that it would miss one day.
type TablePrivileges = (&'static str, &'static [&'static str], &'static [&'static str]);

const TABLES: [TablePrivileges; 4] = [
    ("relay", &["select", "insert", "update"], &["delete"]),
    ("command", &["select"], &["delete"]),
    ("quarantine", &["select", "insert", "update"], &["delete"]),
    ("existing", &[], &["select", "delete"]),
];

/// A right on one table.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct TablePrivilege {
    table: String,
    right: String,
}

impl TablePrivilege {
    /// Whether no relay runs without it.
    pub(crate) fn is_needed(&self) -> bool {
        TABLES.iter().any(|(table, needed, _)| *table == self.table && needed.contains(&&*self.right))
    }
}

impl std::fmt::Display for TablePrivilege {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} on postrider.{}", self.right.to_uppercase(), self.table)
    }
}

/// All of them, as rows of SQL.
pub(crate) fn rows() -> String {
    let all = TABLES.iter().flat_map(|(table, needed, useful)| {
        needed.iter().chain(*useful).map(move |right| format!("('{table}', '{right}')"))
    });
    all.collect::<Vec<_>>().join(", ")
}

/// The statements that let a role with these rights see every row.
pub(crate) fn without_row_security() -> Vec<String> {
    TABLES
        .iter()
        .map(|(table, ..)| format!("alter table postrider.{table} disable row level security"))
        .collect()
}

/// The statements that grant a relay everything; `role` is quoted.
pub(crate) fn grants(role: &str) -> Vec<String> {
    let tables = TABLES
        .iter()
        .map(|(table, needed, useful)| (*table, needed.iter().chain(*useful).copied().collect::<Vec<_>>()));
    let tables = tables.map(|(table, rights)| grant(&rights, table, role));
    std::iter::once(usage(role)).chain(tables).collect()
}

/// The statements that grant just these, one a table.
pub(crate) fn grants_of(missing: &[&TablePrivilege], role: &str) -> Vec<String> {
    let of = |table: &str| -> Vec<&str> {
        missing.iter().filter(|right| right.table == table).map(|right| &*right.right).collect()
    };
    let tables =
        TABLES.iter().map(|(table, ..)| (*table, of(table))).filter(|(_, rights)| !rights.is_empty());
    tables.map(|(table, rights)| grant(&rights, table, role)).collect()
}

/// The statement that lets a role look into the schema.
pub(crate) fn usage(role: &str) -> String {
    format!("grant usage on schema postrider to {role}")
}

fn grant(rights: &[&str], table: &str, role: &str) -> String {
    format!("grant {} on postrider.{table} to {role}", rights.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_sql_grants_this_list() {
        for statement in &grants("postrider_relay")[1..] {
            assert!(crate::ROLES_SQL.contains(&format!("{statement};")), "{statement}");
        }
    }

    #[test]
    fn only_what_is_missing_is_granted() {
        let right =
            |table: &str, right: &str| TablePrivilege { table: table.to_owned(), right: right.to_owned() };
        let missing =
            [right("quarantine", "insert"), right("relay", "delete"), right("quarantine", "update")];
        assert_eq!(
            grants_of(&missing.iter().collect::<Vec<_>>(), "r"),
            ["grant delete on postrider.relay to r", "grant insert, update on postrider.quarantine to r"]
        );
        assert_eq!(missing.map(|right| right.is_needed()), [true, false, true]);
    }
}
