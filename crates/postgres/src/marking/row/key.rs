//! Finds the key of an outbox table, and builds the SQL that matches its rows with [`RowKey`]s.

use postrider_relay::internal::{KeyColumns, RowKey};
use postrider_relay::{EpochUnit, RelationName, Role};

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::outbox_table::Outbox;
use crate::sql::quote::{comma_list, double_quoted, literal};
use crate::sql::target::RelayTarget;

const WHAT: &str = "find the outbox's key";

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
pub(crate) async fn has_receipts(admin: &Admin, privileges: &str) -> Result<bool, Error> {
    let statement = "select from pg_class c, string_to_table($1, ',') privilege
        where c.relnamespace = to_regnamespace('postrider') and c.relname = 'receipt'
        having every(has_table_privilege(c.oid, privilege))";
    admin.exists("check the schema", Operation::Relay, statement, &[privileges]).await
}

/// The columns by which the rows of one table are marked.
pub(crate) struct TableKey {
    pub(crate) columns: KeyColumns,
    /// Whether an index guarantees that no two rows have the same key.
    pub(crate) is_unique: bool,
    /// An expression for [`RowKey::hash`] of the row `o`.
    pub(crate) hash: String,
    /// For each key column, the schema of its equality operator.
    schemas: Vec<String>,
}

impl TableKey {
    /// Chooses the primary key, another unique index on columns that are never NULL, or else the id column. This reads only
    /// the catalog.
    pub(crate) async fn find(
        admin: &Admin,
        target: &RelayTarget,
        outbox: &Outbox,
    ) -> Result<Option<Self>, Error> {
        let is_usable = |name: &String| {
            outbox.not_null.contains(name) && target.marked_columns().all(|marked| marked != name)
        };
        for index in admin.query(WHAT, Operation::Relay, UNIQUE_INDEXES, &[&outbox.oid.to_string()]).await? {
            let names: Vec<String> = index.get("columns");
            if names.iter().all(is_usable) {
                let key = Self::on_columns(admin, target, outbox, names);
                return Ok(Some(Self { is_unique: true, schemas: index.get("schemas"), ..key }));
            }
        }
        Ok(outbox
            .mapped_column(Role::Id)
            .map(|id| Self::on_columns(admin, target, outbox, vec![id.name.clone()])))
    }

    /// Like [`Self::find`], but only for a unique key.
    pub(crate) async fn find_unique(
        admin: &Admin,
        target: &RelayTarget,
        outbox: &Outbox,
    ) -> Result<Option<Self>, Error> {
        Ok(Self::find(admin, target, outbox).await?.filter(|key| key.is_unique))
    }

    /// A key that is not known to be unique.
    pub(crate) fn on_columns(admin: &Admin, target: &RelayTarget, outbox: &Outbox, key: Vec<String>) -> Self {
        let mapped = Role::ALL.map(|role| EpochUnit::split(&target.mapping().get(role).column).0);
        let is_content = |name: &String| {
            (mapped.contains(&name.as_str()) || target.columns().contains(name) || name == "due_at")
                && target.marked_columns().all(|marked| marked != name)
        };
        let content: Vec<_> = outbox.columns.iter().filter(|column| is_content(&column.name)).collect();
        let cells = content.iter().map(|column| {
            format!(
                r"coalesce({}, '\xff') || '\x00'::bytea",
                column.printed(|text| admin.0.encoding.bytes(text))
            )
        });
        let cells = cells.reduce(|all, cell| format!("{all} || {cell}")).unwrap_or_else(|| "''".to_owned());
        Self {
            is_unique: false,
            hash: format!("left(encode(sha256({cells}), 'hex'), 16)"),
            schemas: vec!["pg_catalog".to_owned(); key.len()],
            columns: KeyColumns {
                relation: RelationName::new(&outbox.name.schema, &outbox.name.table),
                table: outbox.name.to_string(),
                oid: outbox.oid,
                key,
                content: content.iter().map(|column| column.name.clone()).collect(),
            },
        }
    }

    /// Whether `row` has the columns of this key. A migration may have changed the key since it was read.
    pub(crate) fn describes(&self, row: &RowKey) -> bool {
        row.key.len() == self.columns.key.len()
            && self.columns.key.iter().all(|name| row.key.contains_key(name))
    }

    /// An expression for the [`RowKey`] of the row `o`, without a hash.
    pub(crate) fn of_row(&self) -> String {
        let KeyColumns { table, oid, .. } = &self.columns;
        format!("jsonb_build_object('table', {}, 'oid', {oid}, 'key', {})", literal(table), self.values())
    }

    fn values(&self) -> String {
        let member = |name: &String| format!("{}, format('%s', o.{})", literal(name), double_quoted(name));
        format!("jsonb_build_object({})", comma_list(self.columns.key.iter().map(member)))
    }

    /// A condition that holds if `postrider.receipt` or `postrider.quarantine` has a row `x` that names the row `o` and
    /// satisfies `condition`. A stored event has a key only until it is finished.
    pub(crate) fn is_named_in(&self, own_table: &str, condition: &str) -> String {
        format!(
            "exists (select from (select * from postrider.{own_table} where row_key -> 'key' = {} offset 0) x
               where (x.row_key ->> 'table' = {} or x.row_key -> 'oid' = '{}') and {condition})",
            self.values(),
            literal(&self.columns.table),
            self.columns.oid
        )
    }

    /// A condition that holds if the relay has a receipt for the row `o` as it is now.
    pub(crate) fn has_receipt(&self, slot: &str) -> String {
        self.is_named_in(
            "receipt",
            &format!("x.slot = {} and x.row_key ->> 'hash' = {}", literal(slot), self.hash),
        )
    }

    /// A condition that holds if the relay will come back to the row `o`, because it has a receipt or a stored event for it.
    pub(crate) fn is_tracked(&self, slot: &str) -> String {
        let is_own = format!("x.slot = {}", literal(slot));
        format!("({} or {})", self.is_named_in("receipt", &is_own), self.is_named_in("quarantine", &is_own))
    }

    /// A FROM list that joins the rows `o` with the JSON array of [`RowKey`]s in $1. Each element is `given.row_key`, and
    /// `given.number` counts them from 1.
    pub(crate) async fn join(&self, admin: &Admin, outbox: &Outbox) -> Result<String, Error> {
        let (mut definitions, mut terms) = (Vec::new(), Vec::new());
        for (name, schema) in self.columns.key.iter().zip(&self.schemas) {
            let type_id = outbox.find_column(name).map_or(0, |column| column.type_id).to_string();
            let rows =
                admin.query(WHAT, Operation::Relay, "select format_type($1::oid, -1)", &[&type_id]).await?;
            let name = double_quoted(name);
            definitions.push(format!("{name} {}", rows[0].get::<_, &str>(0)));
            terms.push(format!("o.{name} operator({schema}.=) k.{name}"));
        }
        let (table, matches) = (outbox.from(), terms.join(" and "));
        let rows = if self.is_unique {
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
