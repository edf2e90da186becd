//! The validated names of a relay's slot, publication and tables, and the settings of those tables.

use std::fmt;
use std::str::FromStr;

use postrider_relay::{Columns, EpochUnit, Template};

use crate::sql::quote::{quoted, text_array};

/// The slot, the publication and the outbox tables of one relay, and how it uses the tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayTarget {
    slot: String,
    publication: String,
    tables: Vec<TableName>,
    /// The columns that every table must have at startup.
    pub columns: Vec<String>,
    /// All columns that make up an event, including the optional ones.
    pub mapped_columns: Vec<String>,
    /// The column mapping, by which `prune` finds the rows of quarantined events.
    pub mapping: Columns,
    /// The id column.
    pub id_column: String,
    /// The payload column.
    pub payload: String,
    /// The column or JSON path with the due time, as in `outbox.due`. It may be empty.
    pub due: String,
    /// Whether `outbox.due` says that no column is a due time, whatever its name.
    pub has_no_due_time: bool,
    /// The column and the text of each row filter.
    pub filters: Vec<(String, String)>,
    /// The setting that says that a framework owns the tables, such as `outbox.preset = cap`.
    pub layout: Option<String>,
    /// The filter of that framework's preset. The framework changes this column when it has finished a row.
    pub framework_filter: Option<(String, String)>,
    /// The `message.id` templates: that of the default message, then one per extra route.
    pub message_ids: Vec<Template>,
    /// Set if consumers need UUIDs as message ids.
    pub uuids: Option<Uuids>,
    /// Whether logical messages are events too.
    pub reads_messages: bool,
    /// How published rows are marked.
    pub marking: Option<Marking>,
    /// The columns that are written together with the mark.
    pub further_marks: Vec<FurtherMark>,
    /// The table to which pruning moves rows instead of deleting them.
    pub archive: Option<TableName>,
    /// The most that a source reads of one row. It leaves out the values that do not fit.
    pub row_bytes_max: usize,
    /// A larger body is not read back from the quarantine, because it cannot be sent.
    pub message_bytes_max: usize,
}

/// How an application's own poller recorded that it had sent a row. The relay continues to do the same.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Marking {
    /// It filled a timestamp or a boolean. The text is the column with its unit, as in `outbox.published_at`.
    Fill(String),
    /// It changed a status column.
    Status {
        /// The column's name.
        column: String,
        /// The value of a row that is sent.
        published: String,
        /// The values of the rows that still have to be sent. `None` is NULL.
        unpublished: Vec<Option<String>>,
    },
    /// It deleted the row.
    Delete,
}

impl Marking {
    /// The column that is written, if any.
    pub fn column(&self) -> Option<&str> {
        match self {
            Self::Fill(setting) => Some(EpochUnit::split(setting).0),
            Self::Status { column, .. } => Some(column),
            Self::Delete => None,
        }
    }

    /// The configuration key that turns the marking on.
    pub fn key(&self) -> &'static str {
        if *self == Self::Delete { "outbox.delete_published" } else { "outbox.published_at" }
    }
}

/// A column that is written together with the mark, as in `outbox.published_also`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FurtherMark {
    /// The column's name.
    pub column: String,
    /// What is written.
    pub value: MarkValue,
}

/// The value of a [`FurtherMark`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MarkValue {
    /// The current time, as a number if it has a unit.
    Now(Option<EpochUnit>),
    /// A constant in the input format of the column's type.
    Constant(String),
    /// SQL NULL.
    Null,
}

/// The requirement that message ids are UUIDs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uuids {
    /// The id column.
    pub column: String,
    /// The setting that requires it, such as `message.preset = masstransit`.
    pub wanted_by: String,
}

/// A configured name that PostgreSQL would reject.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// Not a slot name.
    #[error("use {0:?} as a slot name: expected 1 to 63 lower-case letters, digits and underscores")]
    Slot(String),
    /// Not a publication name.
    #[error("use {0:?} as a publication name: expected 1 to 63 bytes without NUL")]
    Publication(String),
    /// Not a table name.
    #[error("use {0:?} as a table name: expected schema.table, with double quotes where SQL needs them")]
    Table(String),
    /// A relay without a table.
    #[error("use an empty list of outbox tables: expected at least one")]
    NoTable,
}

impl RelayTarget {
    /// Validates the slot and publication names, and requires at least one table.
    pub fn new(slot: &str, publication: &str, tables: Vec<TableName>) -> Result<RelayTarget, NameError> {
        let plain = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_';
        if !is_valid_name(slot) || !slot.bytes().all(plain) {
            return Err(NameError::Slot(slot.to_owned()));
        }
        if !is_valid_name(publication) {
            return Err(NameError::Publication(publication.to_owned()));
        }
        if tables.is_empty() {
            return Err(NameError::NoTable);
        }
        Ok(RelayTarget {
            slot: slot.to_owned(),
            publication: publication.to_owned(),
            tables,
            columns: Vec::new(),
            uuids: None,
            reads_messages: false,
            layout: None,
            framework_filter: None,
            filters: Vec::new(),
            payload: String::new(),
            mapping: Columns::default(),
            id_column: String::new(),
            due: String::new(),
            has_no_due_time: false,
            marking: None,
            further_marks: Vec::new(),
            mapped_columns: Vec::new(),
            archive: None,
            row_bytes_max: usize::MAX,
            message_bytes_max: usize::MAX,
            message_ids: Vec::new(),
        })
    }

    /// The slot's name.
    pub fn slot(&self) -> &str {
        &self.slot
    }

    /// The publication's name, unquoted.
    pub fn publication(&self) -> &str {
        &self.publication
    }

    /// The outbox tables. There is at least one.
    pub fn tables(&self) -> &[TableName] {
        &self.tables
    }

    /// The column and the text of each row filter.
    pub(crate) fn filter_values(&self) -> impl Iterator<Item = (&str, &str)> {
        self.filters.iter().map(|(column, text)| (column.as_str(), text.as_str()))
    }

    /// All tables whose inserts the relay reads.
    pub(crate) fn tables_with_command(&self) -> Vec<TableName> {
        [self.tables(), &[TableName::ours("command")]].concat()
    }

    /// The schemas and the names of the outbox tables, as two SQL arrays.
    pub fn name_arrays(&self) -> (String, String) {
        let schemas = text_array(self.tables.iter().map(|name| &name.schema));
        (schemas, text_array(self.tables.iter().map(|name| &name.table)))
    }

    pub(crate) fn with_tables(&self, tables: Vec<TableName>) -> RelayTarget {
        RelayTarget { tables, ..self.clone() }
    }

    /// The target of another relay that maps its tables in the same way.
    #[must_use]
    pub fn for_relay(&self, slot: &str, publication: Option<&str>, tables: Vec<TableName>) -> RelayTarget {
        let publication = publication.unwrap_or(&self.publication).to_owned();
        RelayTarget { slot: slot.to_owned(), publication, tables, ..self.clone() }
    }

    /// The columns that marking writes.
    pub fn marked_columns(&self) -> impl Iterator<Item = &str> {
        self.marking
            .as_ref()
            .and_then(Marking::column)
            .into_iter()
            .chain(self.further_marks.iter().map(|mark| &*mark.column))
    }

    /// The filters that test a column which marking writes.
    pub(crate) fn filters_on_marks(&self) -> impl Iterator<Item = (&str, &str)> {
        self.filter_values().filter(|(column, _)| self.marked_columns().any(|marked| marked == *column))
    }

    /// Whether `outbox.only` tests a column that marking writes, as it must if a mark moves its row to another partition.
    pub fn has_filter_on_mark(&self) -> bool {
        self.filters_on_marks().next().is_some()
    }

    /// Whether adding a missing column is a useful fix. It is not if a framework owns the table or a filter
    /// reads the column, because it would only hold NULL.
    pub(crate) fn may_add(&self, column: &str) -> bool {
        let reads_column = |(filter, _): &(String, _)| {
            // A filter may read a JSON path inside the column.
            filter.strip_prefix(column).is_some_and(|rest| rest.is_empty() || rest.starts_with("->"))
        };
        self.layout.is_none() && !self.filters.iter().any(reads_column)
    }

    /// The same publication and tables with another slot.
    pub fn with_slot(&self, slot: &str) -> Result<RelayTarget, NameError> {
        let named = RelayTarget::new(slot, &self.publication, self.tables.clone())?;
        Ok(RelayTarget { slot: named.slot, ..self.clone() })
    }
}

/// A table by schema and name.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TableName {
    /// The unquoted schema name.
    pub schema: String,
    /// The unquoted table name.
    pub table: String,
}

impl TableName {
    /// The table where the application writes its events, unless configured otherwise.
    pub fn default_outbox() -> TableName {
        TableName::ours("outbox")
    }

    /// A table of the schema `postrider`.
    pub fn ours(table: &str) -> TableName {
        TableName { schema: "postrider".to_owned(), table: table.to_owned() }
    }
}

/// Parses a name as SQL does: unquoted identifiers are folded to lower case, and the default schema is
/// `public`.
impl FromStr for TableName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let refused = || NameError::Table(text.to_owned());
        let (first, rest) = identifier(text.trim()).ok_or_else(refused)?;
        if rest.is_empty() {
            return Ok(TableName { schema: "public".to_owned(), table: first });
        }
        let rest = rest.strip_prefix('.').ok_or_else(refused)?;
        match identifier(rest) {
            Some((table, "")) => Ok(TableName { schema: first, table }),
            _ => Err(refused()),
        }
    }
}

/// Formats the name for SQL, quoting only where needed.
impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", quoted(&self.schema), quoted(&self.table))
    }
}

/// Parses one leading identifier and returns it with the remaining text.
fn identifier(text: &str) -> Option<(String, &str)> {
    let Some(mut inner) = text.strip_prefix('"') else {
        let end = text.find(['.', '"', ' ']).unwrap_or(text.len());
        let name = text[..end].to_lowercase();
        return is_valid_name(&name).then(|| (name, &text[end..]));
    };
    let mut name = String::new();
    loop {
        let (part, rest) = inner.split_once('"')?;
        name.push_str(part);
        match rest.strip_prefix('"') {
            Some(again) => {
                name.push('"');
                inner = again;
            }
            None => return is_valid_name(&name).then_some((name, rest)),
        }
    }
}

/// Whether `name` has 1 to 63 bytes (`NAMEDATALEN` - 1) and no NUL.
fn is_valid_name(name: &str) -> bool {
    (1..=63).contains(&name.len()) && !name.contains('\0')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::quote::literal;

    #[test]
    fn table_names_round_trip() {
        for (text, expected) in [
            ("postrider.outbox", "postrider.outbox"),
            ("Outbox", "public.outbox"),
            ("\"Shop\".\"a\"\"b.c\"", "\"Shop\".\"a\"\"b.c\""),
            ("shop.order", "shop.\"order\""),
            (" shop.\"1st\" ", "shop.\"1st\""),
        ] {
            let name: TableName = text.parse().expect(text);
            assert_eq!(name.to_string(), expected);
            assert_eq!(name.to_string().parse(), Ok(name));
        }
        for text in ["", ".", "a.", ".b", "a.b.c", "\"a", "\"\"", "a b", &"x".repeat(64)] {
            assert!(text.parse::<TableName>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn invalid_names_are_rejected() {
        let tables = || vec![TableName::default_outbox()];
        for slot in ["", "Postrider", "post-rider", "a b", &"x".repeat(64)] {
            assert_eq!(RelayTarget::new(slot, "p", tables()), Err(NameError::Slot(slot.to_owned())));
        }
        assert!(RelayTarget::new("s_1", "Any Name", tables()).is_ok());
        assert!(RelayTarget::new("s", "", tables()).is_err());
        assert_eq!(RelayTarget::new("s", "p", vec![]), Err(NameError::NoTable));
    }

    #[test]
    fn literals_escape_quotes_and_backslashes() {
        assert_eq!(literal("a'b"), "'a''b'");
        assert_eq!(literal("a\\b"), "E'a\\\\b'");
    }
}
