//! Finds the key of an outbox table, and builds the SQL that matches its rows with [`RowKey`]s.

use postrider_relay::{KeyColumns, RelationName, Role, RowKey};
use tokio_postgres::Row;

use super::content::Content;
use crate::connect::admin::Admin;
use crate::connect::encoding::Encoding;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::outbox_table::Outbox;
use crate::sql::quote::{comma_list, double_quoted, literal, text_array};
use crate::sql::target::RelayTarget;

const WHAT: &str = "find the outbox's key";

const JSONB: u32 = 3802;

/// Lists the columns of each unique index that covers all rows of the table $1, with the schemas of their equality operators.
const UNIQUE_INDEXES: &str = "
select array_agg(coalesce(a.attname::text, '') order by n) as columns,
  array_agg(c.opcnamespace::regnamespace::text order by n) as schemas
from pg_index i cross join generate_series(0, i.indnkeyatts - 1) n
  left join pg_attribute a on a.attrelid = i.indrelid and a.attnum = i.indkey[n]
  join pg_opclass c on c.oid = i.indclass[n]
where i.indrelid = $1::oid and i.indisunique and i.indisvalid and i.indpred is null
group by i.indexrelid, i.indisprimary order by i.indisprimary desc, count(*), 1";

/// Whether the schema has `postrider.receipt`, and the role has each of the comma-separated `privileges` on it.
pub async fn has_receipts(admin: &Admin, privileges: &str) -> Result<bool, Error> {
    let statement = "select from pg_class c, string_to_table($1, ',') privilege
        where c.relnamespace = to_regnamespace('postrider') and c.relname = 'receipt'
        having every(has_table_privilege(c.oid, privilege))";
    admin.exists("check the schema", Operation::Relay, statement, &[privileges]).await
}

/// How the rows with given keys are found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// One by one, through an index that begins with the key.
    Index,
    /// As the planner chooses.
    Join,
    /// By a scan that compares printed values. No value can make it fail.
    Printed,
}

/// The columns by which the rows of one table are marked.
pub struct TableKey {
    /// The columns of the key, as the state machine reads them from an event.
    pub columns: KeyColumns,
    /// Whether an index guarantees that no two rows have the same key, unless they differ in a column that marking writes.
    pub is_unique: bool,
    /// How a row is found by its key.
    pub lookup: Lookup,
    pub(crate) content: Content,
    /// For each key column, the schema of its equality operator.
    schemas: Vec<String>,
}

impl TableKey {
    /// Chooses the primary key, another unique index on columns that are never NULL, or else the id column. This reads only
    /// the catalog.
    pub async fn find(admin: &Admin, target: &RelayTarget, outbox: &Outbox) -> Result<Option<Self>, Error> {
        let is_stable = |name: &String| target.marked_columns().all(|marked| marked != name);
        let columns = |index: &Row| index.get::<_, Vec<String>>("columns");
        let mut indexes =
            admin.query(WHAT, Operation::Relay, UNIQUE_INDEXES, &[&outbox.oid.to_string()]).await?;
        // Each unique index of a table that is partitioned by its status includes that status. The rest of it is the key.
        indexes.sort_by_key(|index| !columns(index).iter().all(is_stable));
        for index in &indexes {
            let parts = columns(index).into_iter().zip(index.get::<_, Vec<String>>("schemas"));
            let (names, schemas): (Vec<_>, Vec<_>) = parts.filter(|(name, _)| is_stable(name)).unzip();
            if !names.is_empty() && columns(index).iter().all(|name| outbox.not_null.contains(name)) {
                let lookup = if columns(index).starts_with(&names) { Lookup::Index } else { Lookup::Join };
                let key = Self::on_columns(admin, target, outbox, names);
                return Ok(Some(Self { is_unique: true, lookup, schemas, ..key }));
            }
        }
        Ok(outbox
            .mapped_column(Role::Id)
            .map(|id| Self::on_columns(admin, target, outbox, vec![id.name.clone()])))
    }

    /// Like [`Self::find`], but only for a unique key.
    pub async fn find_unique(
        admin: &Admin,
        target: &RelayTarget,
        outbox: &Outbox,
    ) -> Result<Option<Self>, Error> {
        Ok(Self::find(admin, target, outbox).await?.filter(|key| key.is_unique))
    }

    /// A key that is not known to be unique.
    pub(crate) fn on_columns(admin: &Admin, target: &RelayTarget, outbox: &Outbox, key: Vec<String>) -> Self {
        let content = Content::new(target, outbox, |text| admin.0.encoding.bytes(text));
        Self {
            is_unique: false,
            lookup: Lookup::Join,
            schemas: vec!["pg_catalog".to_owned(); key.len()],
            columns: KeyColumns {
                relation: RelationName::new(&outbox.name.schema, &outbox.name.table),
                table: outbox.name.to_string(),
                oid: outbox.oid,
                key,
                id: outbox.mapped_column(Role::Id).map(|column| column.name.clone()),
                content: content.columns.clone(),
                origins: content
                    .layout
                    .columns
                    .iter()
                    .map(|column| (column.name.clone(), column.origin.to_string()))
                    .collect(),
            },
            content,
        }
    }

    /// Like [`Self::on_columns`], with [`Lookup::Printed`].
    pub(crate) fn printed(admin: &Admin, target: &RelayTarget, outbox: &Outbox, key: Vec<String>) -> Self {
        let content = Content::new(target, outbox, |text| match admin.0.encoding {
            Encoding::Other => format!("pg_temp.postrider_utf8({text})"),
            encoding => encoding.bytes(text),
        });
        Self { lookup: Lookup::Printed, content, ..Self::on_columns(admin, target, outbox, key) }
    }

    /// The schemas of the types and operators that [`Self::join`] names. The role needs USAGE on them.
    pub async fn used_schemas(&self, admin: &Admin, outbox: &Outbox) -> Result<Vec<String>, Error> {
        let types = self.columns.key.iter().filter_map(|name| outbox.find_column(name));
        let statement = format!(
            "select nspname::text from pg_namespace
             where oid::regnamespace::text = any ({}) or oid in (select typnamespace from pg_type where oid = any ({}::oid[]))",
            text_array(&self.schemas),
            text_array(types.map(|column| column.type_id))
        );
        Ok(admin.query(WHAT, Operation::Relay, &statement, &[]).await?.iter().map(|row| row.get(0)).collect())
    }

    /// Whether `row` has the columns of this key. A migration may have changed the key since it was read.
    pub(crate) fn describes(&self, row: &RowKey) -> bool {
        row.key.len() == self.columns.key.len()
            && self.columns.key.iter().all(|name| row.key.contains_key(name))
    }

    /// Like [`Self::describes`], as an SQL condition on the JSON expression `row_key`.
    pub(crate) fn describes_sql(&self, row_key: &str) -> String {
        let columns = text_array(&self.columns.key);
        format!("({row_key} -> 'key' ?& {columns} and ({row_key} -> 'key') - {columns} = '{{}}')")
    }

    /// An expression for the [`RowKey`] of the row `o`, without a hash.
    pub(crate) fn of_row(&self) -> String {
        let KeyColumns { table, oid, .. } = &self.columns;
        format!(
            "jsonb_build_object('table', {}, 'oid', {oid}, 'key', {})",
            literal(table),
            values(&self.columns.key)
        )
    }

    /// Like [`Self::of_row`], with the hash that the row has now.
    pub(crate) fn of_row_with_hash(&self) -> String {
        let mut key: Vec<_> = self.columns.key.iter().collect();
        key.sort_unstable();
        let origins = self.columns.origins_of(self.columns.content.iter().chain(key)).unwrap_or_default();
        format!(
            "{} || {} || jsonb_build_object('origins', {})",
            self.of_row(),
            self.content.as_adopted(),
            literal(&origins)
        )
    }

    /// A condition that holds if `postrider.receipt` or `postrider.quarantine` has a row `x` that names the row `o` and
    /// satisfies `condition`. A stored event has a key only until it is finished.
    pub(crate) fn is_named_in(&self, own_table: &str, condition: &str) -> String {
        let mut has_key = format!("row_key -> 'key' = {}", values(&self.columns.key));
        // An event that is older than the key names its row by the id.
        let id = self.columns.id.as_slice();
        if !id.is_empty() && id != self.columns.key {
            has_key = format!("{has_key} or row_key -> 'key' = {}", values(id));
        }
        format!(
            "exists (select from (select * from postrider.{own_table} where {has_key} offset 0) x
               where (x.row_key ->> 'table' = {} or x.row_key -> 'oid' = '{}') and {condition})",
            literal(&self.columns.table),
            self.columns.oid
        )
    }

    /// A condition that holds if the relay has a receipt for the row `o` as it is now.
    pub fn has_receipt(&self, slot: &str) -> String {
        self.is_named_in(
            "receipt",
            &format!(
                "x.slot = {} and x.row_key ->> 'hash' is not null and {}",
                literal(slot),
                self.content.matches("x.row_key")
            ),
        )
    }

    /// A condition that holds if the relay has a receipt with the key of the row `o` and another hash.
    pub(crate) fn has_differing_receipt(&self, slot: &str) -> String {
        self.is_named_in(
            "receipt",
            &format!("x.slot = {} and not {}", literal(slot), self.content.matches("x.row_key")),
        )
    }

    /// A condition that holds if the relay will come back to the row `o`, because it has a receipt or a stored event for it.
    pub fn is_tracked(&self, slot: &str) -> String {
        let is_own = format!("x.slot = {}", literal(slot));
        let applies = format!("{is_own} and {} is not false", self.content.matches("x.row_key"));
        format!("({} or {})", self.is_named_in("receipt", &applies), self.is_named_in("quarantine", &is_own))
    }

    /// A FROM list that joins the rows `o` with the JSON array of [`RowKey`]s in $1. Each element is `given.row_key`, and
    /// `given.number` counts them from 1.
    pub(crate) async fn join(&self, admin: &Admin, outbox: &Outbox) -> Result<String, Error> {
        let (mut definitions, mut terms) = (Vec::new(), Vec::new());
        for (name, schema) in self.columns.key.iter().zip(&self.schemas) {
            let type_id = outbox.find_column(name).map_or(0, |column| column.type_id);
            let name = double_quoted(name);
            let (type_name, term) = if self.lookup == Lookup::Printed {
                ("text".to_owned(), format!("format('%s', o.{name}) = k.{name}"))
            } else if type_id == JSONB {
                // For this type, `jsonb_to_record` would return the string instead of parsing it.
                ("text".to_owned(), format!("o.{name} = k.{name}::jsonb"))
            } else {
                let statement = "select format_type($1::oid, -1)";
                let rows = admin.query(WHAT, Operation::Relay, statement, &[&type_id.to_string()]).await?;
                (rows[0].get(0), format!("o.{name} operator({schema}.=) k.{name}"))
            };
            definitions.push(format!("{name} {type_name}"));
            terms.push(term);
        }
        let (table, matches) = (outbox.from(), terms.join(" and "));
        let rows = if self.lookup == Lookup::Index {
            // `offset 0` makes the planner use the key's index, whatever other indexes and statistics the table has.
            format!(
                "cross join lateral (select o.tableoid, o.ctid, o.xmin, o.* from {table} o where {matches} offset 0) o"
            )
        } else {
            format!("join {table} o on {matches}")
        };
        Ok(format!(
            "jsonb_array_elements($1::jsonb) with ordinality given (row_key, number)
             cross join jsonb_to_record(given.row_key -> 'key') k ({}) {rows}",
            comma_list(definitions)
        ))
    }
}

/// An expression for [`RowKey::key`] of the row `o`.
fn values(columns: &[String]) -> String {
    let member = |name: &String| format!("{}, format('%s', o.{})", literal(name), double_quoted(name));
    format!("jsonb_build_object({})", comma_list(columns.iter().map(member)))
}
