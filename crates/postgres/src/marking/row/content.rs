//! Builds the SQL that compares a row with the hash in a [`RowKey`].

use postrider_relay::{EpochUnit, Role, RowKey};

use super::origin::{Layout, Origin, PresentColumn};
use crate::outbox_table::Outbox;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

/// What NULL adds to a hash. A dropped column counts as NULL, as it does in a message.
const NULL_CELL: &str = r"'\xff00'::bytea";

/// The part of a table's rows that makes up their events.
pub(crate) struct Content {
    /// The mapped columns that marking does not write.
    pub(super) columns: Vec<String>,
    /// What release 0.8 hashed without listing it. That lacks the optional columns of `outbox.extra` and of JSON paths.
    unlisted: Vec<String>,
    pub(crate) layout: Layout,
    /// The name of each column of the table, and an expression for what its value in the row `o` adds to a hash.
    cells: Vec<(String, String)>,
}

impl Content {
    /// `to_bytes` converts an SQL expression from text to UTF-8.
    pub(super) fn new(target: &RelayTarget, outbox: &Outbox, to_bytes: impl Fn(&str) -> String) -> Self {
        let roles = Role::ALL.map(|role| EpochUnit::split(&target.mapping.get(role).column).0);
        let is_basic = |name: &String| {
            roles.contains(&name.as_str()) || target.columns.contains(name) || name == "due_at"
        };
        let mut columns: Vec<String> = outbox.columns.iter().map(|column| column.name.clone()).collect();
        columns.retain(|name| is_basic(name) || target.mapped_columns.contains(name));
        columns.retain(|name| target.marked_columns().all(|marked| marked != name));
        let unlisted = columns.iter().filter(|name| is_basic(name)).cloned().collect();
        let cells = outbox.columns.iter().map(|column| {
            (
                column.name.clone(),
                format!(r"coalesce({} || '\x00'::bytea, {NULL_CELL})", column.printed(&to_bytes)),
            )
        });
        let present = outbox.columns.iter().map(|column| PresentColumn {
            name: column.name.clone(),
            origin: Origin {
                number: column.number,
                role: roles.iter().position(|name| *name == column.name),
            },
            is_mapped: columns.contains(&column.name),
        });
        let layout = Layout { oid: outbox.oid, columns: present.collect() };
        Self { columns, unlisted, layout, cells: cells.collect() }
    }

    /// Like [`Self::matches`], for a receipt that has hashed the same columns as `example`. This follows those columns through
    /// a migration, and decides whether the row is marked.
    pub(crate) fn matches_like(&self, example: &RowKey, row_key: &str) -> String {
        let expected = expected_hash(row_key);
        let comparisons = self.column_lists(example).into_iter().map(|names| {
            let cells =
                names.into_iter().map(|name| name.and_then(|name| self.cell(name)).unwrap_or(NULL_CELL));
            format!("{expected} = {}", hash(cells.map(str::to_owned)))
        });
        format!(
            "(case when {expected} is not null then {} end)",
            comparisons.collect::<Vec<_>>().join(" or ")
        )
    }

    /// The lists of present columns that may hold what `receipt` has hashed. The likeliest comes first.
    fn column_lists<'a>(&'a self, receipt: &'a RowKey) -> Vec<Vec<Option<&'a str>>> {
        let first = |names: &'a [String], count: usize| -> Vec<Option<&'a str>> {
            names.iter().take(count).map(|name| Some(name.as_str())).collect()
        };
        let Some(listed) = &receipt.columns else {
            // Any columns that were added since release 0.8 wrote the receipt are at the end.
            return (0..=self.unlisted.len()).rev().map(|count| first(&self.unlisted, count)).collect();
        };
        let mut lists = vec![self.layout.hashed_columns(receipt)];
        if listed.iter().all(|name| self.cell(name).is_some()) {
            // The mapping may have changed instead of the table.
            lists.push(first(listed, listed.len()));
        } else if receipt.origins.is_none() {
            // A renamed column keeps its place, even if another has taken its name.
            lists.push(first(&self.columns, listed.len()));
        }
        lists.dedup();
        lists
    }

    fn cell(&self, name: &str) -> Option<&str> {
        self.cells.iter().find(|(column, _)| column == name).map(|(_, cell)| cell.as_str())
    }

    /// A condition that holds if the row `o` has the content that the JSON expression `row_key` describes. It is null if that
    /// has no hash. After a migration, it can be false although [`Self::matches_like`] holds.
    pub(crate) fn matches(&self, row_key: &str) -> String {
        let existing: Vec<String> = self.cells.iter().map(|(name, _)| name.clone()).collect();
        // If a listed column was renamed, the current mapping gives the same hash.
        let columns = format!(
            "case when {row_key} -> 'columns' is null then {} when {row_key} -> 'columns' <@ {} then {row_key} -> 'columns'
               else {} end",
            json_array(&self.unlisted),
            json_array(&existing),
            json_array(&self.columns)
        );
        let expected = expected_hash(row_key);
        format!("(case when {expected} is not null then {expected} = {} end)", self.hash_of(&columns))
    }

    /// A JSON expression with the members of a key that describe the row `o` as it is now.
    pub(super) fn as_adopted(&self) -> String {
        let columns = json_array(&self.columns);
        format!("jsonb_build_object('columns', {columns}, 'adopted_hash', {})", self.hash_of(&columns))
    }

    /// An expression for the hash of those columns of the row `o` that are in the JSON array `columns`.
    fn hash_of(&self, columns: &str) -> String {
        let cells = self.cells.iter().map(|(name, cell)| {
            format!("case when hashed.columns ? {} then {cell} else '' end", literal(name))
        });
        format!("(select {} from (select {columns} offset 0) hashed (columns))", hash(cells))
    }
}

fn hash(cells: impl Iterator<Item = String>) -> String {
    let bytes = cells.reduce(|all, cell| format!("{all} || {cell}")).unwrap_or_else(|| "''".to_owned());
    format!("left(encode(sha256({bytes}), 'hex'), 16)")
}

fn expected_hash(row_key: &str) -> String {
    format!("coalesce({row_key} ->> 'hash', {row_key} ->> 'adopted_hash')")
}

fn json_array(names: &[String]) -> String {
    format!("{}::jsonb", literal(&serde_json::json!(names).to_string()))
}
