//! What each role needs in a database, and the statements that provide it. This module performs no I/O.

use postrider_postgres::sql::quote::quoted;
use postrider_postgres::{RelayTarget, TableName, literal};
use serde_json::{Value, json};

const SCHEMA: &str = "postrider";

/// The privileges of one kind of role in an inbox.
pub(super) struct InboxAccess {
    tables: &'static [(&'static str, &'static [&'static str])],
    /// Tables in which the role may read only the listed columns.
    columns: &'static [(&'static str, &'static [&'static str])],
    functions: &'static [&'static str],
}

const CHANGE: &[&str] = &["select", "insert", "update", "delete"];

/// An operator inspects, repairs, erases and prunes.
pub(super) const OPERATOR_IN_INBOX: InboxAccess = InboxAccess {
    tables: &[
        ("inbox", CHANGE),
        ("inbox_deferred", CHANGE),
        ("inbox_window", CHANGE),
        ("inbox_sequence", CHANGE),
        ("inbox_discarded_seq", CHANGE),
    ],
    columns: &[],
    functions: &[
        "inbox_discard",
        "inbox_duplicate_window",
        "inbox_horizon",
        "inbox_key",
        "inbox_limits",
        "inbox_prune",
        "inbox_resynchronise",
        "inbox_retry",
        "inbox_schema_version",
        "inbox_stranded",
    ],
};

/// A relay compares, counts and prunes. It reads no body, header or aggregate, and no text that a handler has written.
pub(super) const RELAY_IN_INBOX: InboxAccess = InboxAccess {
    tables: &[("inbox_window", &["select"])],
    columns: &[
        (
            "inbox",
            &[
                "consumer",
                "source",
                "message_id",
                "content_sha256",
                "status",
                "attempts",
                "received_at",
                "completed_at",
                "queue",
            ],
        ),
        (
            "inbox_deferred",
            &[
                "number",
                "consumer",
                "queue",
                "source",
                "message_id",
                "key",
                "state",
                "reason",
                "attempts",
                "deferred_at",
                "failing_since",
                "stopped_at",
                "due_at",
                "bytes",
            ],
        ),
    ],
    functions: &[
        "inbox_discard_kind",
        "inbox_duplicate_window",
        "inbox_horizon",
        "inbox_limits",
        "inbox_prune",
        "inbox_schema_version",
        "inbox_stranded",
    ],
};

/// One thing that a role must be or have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Need {
    pub(super) role: String,
    pub(super) what: What,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum What {
    /// It exists. If it is created, it can log in, with the password that has this verifier.
    Login(Option<String>),
    /// It exists. If it is created, it cannot log in.
    Group,
    Replication,
    MemberOf(String),
    /// It may connect to this database, which is the one that is examined.
    Connect(String),
    Schema(String),
    Table(TableName, &'static str),
    /// It may read this column of one of our tables.
    Column(&'static str, &'static str),
    Function(&'static str),
}

impl What {
    pub(super) fn of(self, role: &str) -> Need {
        Need { role: role.to_owned(), what: self }
    }
}

impl InboxAccess {
    pub(super) fn of(&self, role: &str) -> Vec<Need> {
        let mut all = vec![What::Schema(SCHEMA.to_owned())];
        for &(table, privileges) in self.tables {
            all.extend(privileges.iter().map(|privilege| What::Table(TableName::ours(table), privilege)));
        }
        for &(table, columns) in self.columns {
            all.extend(columns.iter().map(|column| What::Column(table, column)));
        }
        all.extend(self.functions.iter().copied().map(What::Function));
        all.into_iter().map(|what| what.of(role)).collect()
    }
}

/// What it takes to prune the outbox.
pub(super) fn pruning(target: &RelayTarget, has_partitions: bool, role: &str) -> Vec<Need> {
    let mut all = Vec::new();
    let tables = target.tables().iter().map(|table| (table, ["select", "update", "delete"]));
    for (table, privileges) in
        tables.chain(target.archive.iter().map(|table| (table, ["select", "insert", "delete"])))
    {
        all.push(What::Schema(table.schema.clone()));
        all.extend(privileges.map(|privilege| What::Table(table.clone(), privilege)));
    }
    if has_partitions {
        all.extend(["create_outbox_partitions", "drop_outbox_partition"].map(What::Function));
    }
    all.into_iter().map(|what| what.of(role)).collect()
}

/// The role that has [`RELAY_IN_INBOX`] in a database. A relay's own role cannot have those privileges, because `init` takes a
/// standard role with privileges in a database for that database's. The OID keeps a shortened or altered name unique.
pub(super) fn monitor_role(database: &str, oid: &str) -> String {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    if database.len() <= 41 && database.chars().all(is_plain) {
        return format!("postrider_monitor_of_{database}");
    }
    let plain: String =
        database.to_ascii_lowercase().chars().map(|c| if is_plain(c) { c } else { '_' }).take(30).collect();
    format!("postrider_monitor_of_{plain}_{oid}")
}

impl Need {
    /// Its element in the argument of `state.sql`.
    pub(super) fn question(&self) -> Value {
        let mut question = match &self.what {
            What::Login(_) | What::Group => json!({"kind": "role"}),
            What::Replication => json!({"kind": "replication"}),
            What::MemberOf(group) => json!({"kind": "member", "member_of": group}),
            What::Connect(_) => json!({"kind": "database"}),
            What::Schema(schema) => json!({"kind": "schema", "schema": schema, "privilege": "usage"}),
            What::Table(table, privilege) => {
                json!({"kind": "table", "schema": table.schema, "name": table.table, "privilege": privilege})
            }
            What::Column(table, column) => {
                json!({"kind": "column", "schema": SCHEMA, "name": table, "attribute": column, "privilege": "select"})
            }
            What::Function(name) => {
                json!({"kind": "function", "schema": SCHEMA, "name": name, "privilege": "execute"})
            }
        };
        question["role"] = json!(self.role);
        question
    }

    /// Whether one statement provides both.
    pub(super) fn goes_with(&self, other: &Self) -> bool {
        self.role == other.role
            && match (&self.what, &other.what) {
                (What::Table(own, _), What::Table(table, _)) => own == table,
                (What::Column(own, _), What::Column(table, _)) => own == table,
                (What::Function(_), What::Function(_)) => true,
                _ => false,
            }
    }
}

/// The statement that provides needs which go with each other. It has no password.
pub(super) fn statement(needs: &[Need]) -> String {
    let items = needs.iter().filter_map(|need| match &need.what {
        What::Table(_, item) | What::Column(_, item) => Some((*item).to_owned()),
        What::Function(name) => Some(format!("{SCHEMA}.{name}")),
        _ => None,
    });
    let (items, role) = (items.collect::<Vec<_>>().join(", "), quoted(&needs[0].role));
    match &needs[0].what {
        What::Login(_) => format!("create role {role} login"),
        What::Group => format!("create role {role} nologin"),
        What::Replication => format!("alter role {role} replication"),
        What::MemberOf(group) => format!("grant {} to {role}", quoted(group)),
        What::Connect(database) => format!("grant connect on database {} to {role}", quoted(database)),
        What::Schema(schema) => format!("grant usage on schema {} to {role}", quoted(schema)),
        What::Table(table, _) => format!("grant {items} on {table} to {role}"),
        What::Column(table, _) => format!("grant select ({items}) on {SCHEMA}.{table} to {role}"),
        What::Function(_) => format!("grant execute on function {items} to {role}"),
    }
}

/// [`statement`] as it is run.
pub(super) fn statement_to_run(needs: &[Need]) -> String {
    match &needs[0].what {
        What::Login(Some(verifier)) => format!("{} password {}", statement(needs), literal(verifier)),
        _ => statement(needs),
    }
}

/// [`statement`] as it is printed. Someone else sets the password with a command of psql.
pub(super) fn statement_to_print(needs: &[Need], is_ours: bool) -> String {
    let remark = match &needs[0].what {
        What::Login(Some(_)) if is_ours => "  -- with the password from the configuration".to_owned(),
        What::Login(Some(_)) => format!("\n\\password {}", quoted(&needs[0].role)),
        _ => String::new(),
    };
    format!("{};{remark}", statement(needs))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relay_is_granted_no_payload_and_no_change() {
        let needs = RELAY_IN_INBOX.of("My relay");
        let statements: Vec<_> = needs.chunk_by(Need::goes_with).map(statement).collect();
        assert_eq!(statements[0], r#"grant usage on schema postrider to "My relay""#);
        assert!(statements[2].starts_with("grant select (consumer, source, "), "{statements:?}");
        let text = statements.join(" ");
        let words: Vec<_> = text.split(|c: char| !c.is_alphanumeric() && c != '_').collect();
        for word in [
            "body",
            "properties",
            "aggregate",
            "last_error",
            "outcome",
            "insert",
            "update",
            "delete",
            "inbox_take",
        ] {
            assert!(!words.contains(&word), "{word}");
        }
    }

    #[test]
    fn a_printed_login_has_no_verifier_and_can_get_its_password() {
        let login = [What::Login(Some("SCRAM".to_owned())).of("ops")];
        assert_eq!(statement_to_run(&login), "create role ops login password 'SCRAM'");
        assert_eq!(statement_to_print(&login, false), "create role ops login;\n\\password ops");
        assert!(!statement_to_print(&login, true).contains("SCRAM"));
    }

    #[test]
    fn each_database_has_its_own_monitor_role() {
        assert_eq!(monitor_role("a_b", "1"), "postrider_monitor_of_a_b");
        assert_eq!(monitor_role("A-b", "2"), "postrider_monitor_of_a_b_2");
        assert!(monitor_role(&"é".repeat(31), &u32::MAX.to_string()).len() <= 63);
    }
}
