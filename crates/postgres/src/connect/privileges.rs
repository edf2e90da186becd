//! The relay's privileges in the schema `postrider`. A test checks that `roles.sql` grants the same list.

use serde::Deserialize;

/// A table, the privileges that the relay requires, and those that only cleanup and slot management need.
type TablePrivileges = (&'static str, &'static [&'static str], &'static [&'static str]);

const TABLES: [TablePrivileges; 4] = [
    ("relay", &["select", "insert", "update"], &["delete"]),
    ("command", &["select"], &["delete"]),
    ("quarantine", &["select", "insert", "update"], &["delete"]),
    ("existing", &[], &["select", "delete"]),
];

/// One privilege on one table.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct TablePrivilege {
    table: String,
    right: String,
}

impl TablePrivilege {
    /// Whether the relay cannot run without it.
    pub(crate) fn is_needed(&self) -> bool {
        TABLES.iter().any(|(table, needed, _)| *table == self.table && needed.contains(&&*self.right))
    }
}

impl std::fmt::Display for TablePrivilege {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} on postrider.{}", self.right.to_uppercase(), self.table)
    }
}

/// All privileges as the rows of a VALUES list.
pub(crate) fn rows() -> String {
    let all = TABLES.iter().flat_map(|(table, needed, optional)| {
        needed.iter().chain(*optional).map(move |right| format!("('{table}', '{right}')"))
    });
    all.collect::<Vec<_>>().join(", ")
}

/// The relay's own table that a server message names, in any language.
pub(crate) fn own_table_in(message: &str) -> Option<&'static str> {
    let is_named = |table: &&str| message.split(['"', '«', '»']).any(|part| part.trim() == *table);
    TABLES.iter().map(|(table, ..)| *table).chain(["poller", "captured", "cancellation"]).find(is_named)
}

pub(crate) fn disable_row_security(table: &str) -> String {
    format!("alter table postrider.{table} disable row level security")
}

/// The statements that grant all of the relay's privileges. `role` is already quoted.
pub(crate) fn grants(role: &str) -> Vec<String> {
    let tables = TABLES.map(|(table, needed, optional)| grant(&[needed, optional].concat(), table, role));
    std::iter::once(usage(role)).chain(tables).collect()
}

/// The statements that grant only the missing privileges, one per table.
pub(crate) fn grants_of(missing: &[&TablePrivilege], role: &str) -> Vec<String> {
    let of = |table: &str| -> Vec<&str> {
        missing.iter().filter(|right| right.table == table).map(|right| &*right.right).collect()
    };
    let tables =
        TABLES.iter().map(|(table, ..)| (*table, of(table))).filter(|(_, privileges)| !privileges.is_empty());
    tables.map(|(table, privileges)| grant(&privileges, table, role)).collect()
}

/// The statements that grant the additional privileges of a polling relay.
pub fn polling_grants(role: &str) -> Vec<String> {
    vec![
        grant(&["select", "update"], "poller", role),
        grant(&["select", "delete"], "captured", role),
        grant(&["select"], "captured_seq_seq", role),
    ]
}

/// The statement that grants USAGE on the schema.
pub(crate) fn usage(role: &str) -> String {
    format!("grant usage on schema postrider to {role}")
}

fn grant(privileges: &[&str], table: &str, role: &str) -> String {
    format!("grant {} on postrider.{table} to {role}", privileges.join(", "))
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
