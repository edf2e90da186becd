//! Caches the relation and type messages of a session, and locates the configured columns in each outbox
//! table.
//!
//! The server sends a relation message before a table's first row and again after DDL, so each row is read
//! with the columns it was written with.

use std::collections::HashMap;

use super::column_type::ColumnType;
use super::columns::{Columns, Role};
use super::command::CommandLayout;
use super::extra::Extra;
use super::json_path::JsonPath;
use crate::pgoutput::{Lsn, RelationMessage};

/// The relations and types of one session.
#[derive(Debug, Default)]
pub(crate) struct Relations {
    entries: HashMap<u32, Entry>,
    /// Kept from one session to the next.
    pub(crate) followed: Vec<FollowedTable>,
    /// The types that are not built in, by OID.
    types: HashMap<u32, ColumnType>,
}

#[derive(Debug)]
struct Entry {
    relation: Relation,
    /// The name in the stream, until [`Relations::take_name`] is called.
    name: Option<RelationName>,
    /// See [`FollowedTable::until`].
    until: Option<Lsn>,
    /// The relation has the column [`COPY_MARKER`].
    is_copy: bool,
    /// The names of the columns.
    columns: Vec<Box<[u8]>>,
}

/// A column that a source adds to rows that it has copied from the table, instead of receiving them at their commit.
pub const COPY_MARKER: &str = "postrider_copy";

/// An outbox table that is recognized by its OID. The stream names a table as it was called when the row was
/// written, which is not the configured name if the table has been renamed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FollowedTable {
    /// The table's OID.
    pub oid: u32,
    /// The name to use for its routes and for `{schema}` and `{table}`.
    pub name: RelationName,
    /// If set, only transactions that commit below this position contain events of this table.
    pub until: Option<Lsn>,
}

/// A schema-qualified name as it is stored in the catalog, without SQL quoting or case folding.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RelationName {
    /// The schema.
    pub schema: Box<str>,
    /// The table name.
    pub name: Box<str>,
}

impl RelationName {
    /// Creates a name from its unquoted parts.
    pub fn new(schema: &str, name: &str) -> RelationName {
        RelationName { schema: schema.into(), name: name.into() }
    }
}

/// The result of [`Relations::describe`].
#[derive(Debug)]
pub(crate) enum Described {
    /// An outbox or command table with nothing to report.
    Known,
    /// An outbox table that no longer has these columns.
    ColumnsLost(Vec<Box<str>>),
    /// A table that the relay does not read.
    Other(RelationName),
}

/// How the relay treats a table's rows.
#[derive(Debug)]
pub(crate) enum Relation {
    /// An outbox table.
    Outbox(Box<Layout>),
    /// The table of operator requests.
    Command(CommandLayout),
    /// Any other table of the publication.
    Other,
}

/// The location of the configured columns in an outbox table's rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    pub(crate) table: RelationName,
    pub(crate) columns: Columns<ColumnRef>,
    /// The extra columns in the order of the settings, followed by `due_at` in `postrider.outbox` or a logical message.
    pub(crate) extras: Vec<ColumnRef>,
    /// The index of the column `insert_order` of `postrider.outbox`.
    pub(crate) insert_order: Option<usize>,
    /// The names of all columns of the table.
    pub(crate) names: Vec<Box<str>>,
    /// The values of these paths are appended to each row as virtual columns.
    pub(crate) json_paths: Vec<JsonPath>,
}

/// A configured column. `index` is `None` if the table does not have it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ColumnRef {
    pub(crate) name: Box<str>,
    pub(crate) index: Option<usize>,
    pub(crate) kind: ColumnType,
    /// The value to use if the column is NULL or missing.
    pub(crate) default: Option<Box<str>>,
}

impl Layout {
    /// Locates `columns` and `extras` among the table's `present` columns.
    pub(crate) fn new(
        table: RelationName,
        present: &[(&[u8], ColumnType)],
        columns: &Columns,
        extras: &[Extra],
    ) -> Layout {
        let mut json_paths = Vec::new();
        let mut locate = |name: &str, default: Option<&str>| {
            let index = |name: &str| present.iter().position(|(column, _)| *column == name.as_bytes());
            let (index, kind) = if let Some(at) = index(name) {
                (Some(at), present[at].1)
            } else if let Some(path) = JsonPath::named(name, index) {
                let kind = path.kind();
                json_paths.push(path);
                (Some(present.len() + json_paths.len() - 1), kind)
            } else {
                (None, ColumnType::Text)
            };
            ColumnRef { name: name.into(), index, kind, default: default.map(Box::from) }
        };
        let columns = columns.map(|source| locate(&source.column, source.default.as_deref()));
        let mut extras: Vec<_> = extras.iter().map(|extra| locate(&extra.column, None)).collect();
        let is_standard = (&*table.schema, &*table.name) == ("postrider", "outbox");
        // A logical message has no schema, and its members are named like the standard columns.
        if is_standard || table.schema.is_empty() {
            extras.extend(Some(locate("due_at", None)).filter(|column| column.index.is_some()));
        }
        let insert_order = locate("insert_order", None).index.filter(|_| is_standard);
        let names = present.iter().map(|(name, _)| String::from_utf8_lossy(name).into()).collect();
        Layout { table, columns, extras, insert_order, names, json_paths }
    }

    /// The configured columns that `before` had and this layout lacks.
    fn lost(&self, before: &Layout) -> Vec<Box<str>> {
        let pairs = before.all_columns().zip(self.all_columns());
        let lost = pairs.filter(|(before, now)| before.index.is_some() && now.index.is_none());
        lost.map(|(before, _)| before.name.clone()).collect()
    }

    fn all_columns(&self) -> impl Iterator<Item = &ColumnRef> {
        Role::ALL.into_iter().map(|role| self.columns.get(role)).chain(&self.extras)
    }
}

impl Relations {
    /// Forgets what the previous session described.
    pub(crate) fn reset(&mut self) {
        self.entries.clear();
        self.types.clear();
    }

    /// Records a type message. For a domain, `name` is the name of its base type.
    pub(crate) fn add_type(&mut self, id: u32, schema: &[u8], name: &[u8]) {
        let kind = match (schema, name) {
            // pgoutput writes pg_catalog as the empty name.
            (b"" | b"pg_catalog", b"json" | b"jsonb") => ColumnType::Json,
            (b"" | b"pg_catalog", b"bytea") => ColumnType::Bytes,
            (b"" | b"pg_catalog", b"int2" | b"int4" | b"int8") => ColumnType::Int,
            (b"" | b"pg_catalog", b"bool") => ColumnType::Bool,
            _ => ColumnType::Text,
        };
        self.types.insert(id, kind);
    }

    /// Records a relation message.
    pub(crate) fn describe(
        &mut self,
        message: &RelationMessage<'_>,
        outboxes: &[RelationName],
        columns: &Columns,
        extras: &[Extra],
        command: Option<&RelationName>,
    ) -> Described {
        let is_this_table = |table: &&RelationName| {
            table.name.as_bytes() == message.name && table.schema.as_bytes() == message.schema
        };
        // A backfill describes the copied rows of a table that is not configured under the name of one that is.
        let is_copied = |table: &FollowedTable| {
            table.oid == message.id && table.until.is_none() && !outboxes.contains(&table.name)
        };
        let configured = outboxes.iter().find(is_this_table).filter(|_| !self.followed.iter().any(is_copied));
        let followed = self.followed.iter().find(|table| configured.is_none() && table.oid == message.id);
        let relation = if let Some(table) = configured.or(followed.map(|table| &table.name)) {
            let present = message.columns.iter().map(|column| (column.name, self.kind(column.type_id)));
            let present: Vec<_> = present.collect();
            Relation::Outbox(Box::new(Layout::new(table.clone(), &present, columns, extras)))
        } else if command.is_some_and(|command| is_this_table(&command)) {
            Relation::Command(CommandLayout::of(message))
        } else {
            Relation::Other
        };
        let name = RelationName::new(
            &String::from_utf8_lossy(message.schema),
            &String::from_utf8_lossy(message.name),
        );
        let described = match (self.entries.get(&message.id).map(|entry| &entry.relation), &relation) {
            (Some(Relation::Outbox(before)), Relation::Outbox(now)) => {
                let lost = now.lost(before);
                if lost.is_empty() { Described::Known } else { Described::ColumnsLost(lost) }
            }
            (_, Relation::Other) => Described::Other(name.clone()),
            _ => Described::Known,
        };
        let until = followed.and_then(|table| table.until);
        let is_copy = message.columns.last().is_some_and(|column| column.name == COPY_MARKER.as_bytes());
        let columns = message.columns.iter().map(|column| column.name.into()).collect();
        self.entries.insert(message.id, Entry { relation, name: Some(name), until, is_copy, columns });
        described
    }

    /// How to treat a row of relation `id` that commits at `commit_lsn`. `None` if it was never described.
    pub(crate) fn by_id(&self, id: u32, commit_lsn: Lsn) -> Option<&Relation> {
        let Entry { relation, until, .. } = self.entries.get(&id)?;
        Some(if until.is_some_and(|until| commit_lsn >= until) { &Relation::Other } else { relation })
    }

    /// The place of a column in the rows of relation `id`.
    pub(crate) fn column_index(&self, id: u32, name: &str) -> Option<usize> {
        self.entries.get(&id)?.columns.iter().position(|column| **column == *name.as_bytes())
    }

    /// Whether the rows of relation `id` are copies; see [`COPY_MARKER`].
    pub(crate) fn is_copy(&self, id: u32) -> bool {
        self.entries.get(&id).is_some_and(|entry| entry.is_copy)
    }

    /// Returns the relation's name once per relation message, so that a warning is not built for every row.
    pub(crate) fn take_name(&mut self, id: u32) -> Option<RelationName> {
        self.entries.get_mut(&id)?.name.take()
    }

    fn kind(&self, type_id: u32) -> ColumnType {
        let named = || self.types.get(&type_id).copied().unwrap_or(ColumnType::Text);
        ColumnType::built_in(type_id).unwrap_or_else(named)
    }
}
