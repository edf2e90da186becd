//! Builds the SQL that compares a row with the hash in a [`RowKey`](postrider_relay::internal::RowKey).

use postrider_relay::{EpochUnit, Role};

use crate::outbox_table::Outbox;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

/// The part of a table's rows that makes up their events.
pub(crate) struct Content {
    /// The mapped columns that marking does not write.
    pub(super) columns: Vec<String>,
    /// What release 0.8 hashed without listing it. That lacks the optional columns of `outbox.extra` and of JSON paths.
    unlisted: Vec<String>,
    /// All columns of the table.
    existing: Vec<String>,
    /// An expression for the hash of those columns of the row `o` that are in the JSON array `hashed.columns`.
    hash: String,
}

impl Content {
    /// `to_bytes` converts an SQL expression from text to UTF-8.
    pub(super) fn new(target: &RelayTarget, outbox: &Outbox, to_bytes: impl Fn(&str) -> String) -> Self {
        let existing: Vec<String> = outbox.columns.iter().map(|column| column.name.clone()).collect();
        let roles = Role::ALL.map(|role| EpochUnit::split(&target.mapping().get(role).column).0);
        let is_basic = |name: &String| {
            roles.contains(&name.as_str()) || target.columns().contains(name) || name == "due_at"
        };
        let mut columns = existing.clone();
        columns.retain(|name| is_basic(name) || target.mapped_columns().contains(name));
        columns.retain(|name| target.marked_columns().all(|marked| marked != name));
        let unlisted = columns.iter().filter(|name| is_basic(name)).cloned().collect();
        let cells = outbox.columns.iter().map(|column| {
            format!(
                r"case when hashed.columns ? {} then coalesce({}, '\xff') || '\x00'::bytea else '' end",
                literal(&column.name),
                column.printed(&to_bytes)
            )
        });
        let hash = format!("left(encode(sha256({}), 'hex'), 16)", cells.collect::<Vec<_>>().join(" || "));
        Self { columns, unlisted, existing, hash }
    }

    /// A condition that holds if the row `o` has the content that the JSON expression `row_key` describes. It is null if that
    /// has no hash.
    pub(crate) fn matches(&self, row_key: &str) -> String {
        // If a listed column was renamed, the current mapping gives the same hash.
        let columns = format!(
            "case when {row_key} -> 'columns' is null then {} when {row_key} -> 'columns' <@ {} then {row_key} -> 'columns'
               else {} end",
            json_array(&self.unlisted),
            json_array(&self.existing),
            json_array(&self.columns)
        );
        let expected = format!("coalesce({row_key} ->> 'hash', {row_key} ->> 'adopted_hash')");
        format!("(case when {expected} is not null then {expected} = {} end)", self.hash_of(&columns))
    }

    /// A JSON expression with the members of a key that describe the row `o` as it is now.
    pub(crate) fn as_adopted(&self) -> String {
        let columns = json_array(&self.columns);
        format!("jsonb_build_object('columns', {columns}, 'adopted_hash', {})", self.hash_of(&columns))
    }

    fn hash_of(&self, columns: &str) -> String {
        format!("(select {} from (select {columns} offset 0) hashed (columns))", self.hash)
    }
}

fn json_array(names: &[String]) -> String {
    format!("{}::jsonb", literal(&serde_json::json!(names).to_string()))
}
