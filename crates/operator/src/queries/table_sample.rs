//! Describes a table and reads its most recent rows, for `preview`, `config --from-table` and `doctor`.

use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::marking::row::mark::Mark;
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::preflight::untrusted_code::Access;
use postrider_postgres::quarantine::looks_like_due_time;
use postrider_postgres::quarantine::view::SCAN_TIMEOUT;
use postrider_postgres::source::backfill::frames;
use postrider_postgres::sql::quote::{comma_list, quoted};
use postrider_postgres::{Admin, Error, FatalProblem, RelayTarget, TableName, TypeClass, preflight, source};
use postrider_relay::{Columns, Frame, Role};

use super::events::with_select_grants;

/// The columns of a table that replication sends, and optionally some of its rows.
#[derive(Clone, Debug)]
pub(crate) struct TableSample {
    pub(super) outbox: Outbox,
    /// The columns in table order.
    pub columns: Vec<TableColumn>,
    /// Each row's values as PostgreSQL prints them, oldest row first. Filled by [`read_recent_rows`].
    pub rows: Vec<Vec<Option<Vec<u8>>>>,
}

/// One column of a [`TableSample`].
#[derive(Clone, Debug)]
pub(crate) struct TableColumn {
    /// The unquoted name.
    pub name: String,
    /// The declared type, as SQL writes it.
    pub(crate) type_name: String,
    /// The kind of type, after resolving domains.
    pub(crate) class: TypeClass,
    /// Whether the column is NOT NULL.
    pub(crate) not_null: bool,
    /// Whether the column alone is the primary key.
    pub(crate) is_key: bool,
}

impl TableColumn {
    /// Whether the column has a usual name of a due time, which `init` refuses unless `outbox.due` is set.
    pub(crate) fn looks_like_due_time(&self) -> bool {
        looks_like_due_time(&self.name)
    }
}

/// Lists the same columns as [`source::outbox`], in the same order.
const DETAILS: &str = "
select format_type(a.atttypid, a.atttypmod) as type_name, t.typcategory in ('S', 'E') as is_text, a.attnotnull as not_null,
  exists (select from pg_constraint k where k.conrelid = a.attrelid and k.contype = 'p' and k.conkey = array[a.attnum]) as is_key
from pg_attribute a join pg_type t on t.oid = a.atttypid
where a.attrelid = $1::oid and a.attnum > 0 and not a.attisdropped and a.attgenerated = '' order by a.attnum";

/// Returns a row if a B-tree index of the table with OID $1 begins with the column $2, and that column is never null.
const HAS_TIME_INDEX: &str = "
select from pg_index i
join pg_attribute a on a.attrelid = i.indrelid and a.attnum = i.indkey[0]
join pg_class x on x.oid = i.indexrelid
join pg_am m on m.oid = x.relam
where i.indrelid = $1::oid and a.attname = $2 and a.attnotnull and i.indisvalid and i.indpred is null and m.amname = 'btree'";

/// Reads a table's definition from the catalog, which needs no privilege on the table.
pub(crate) async fn describe_table(admin: &Admin, name: &TableName) -> Result<TableSample, Error> {
    let outbox = source::describe_outbox(admin, name, &Columns::default()).await?.ok_or_else(|| {
        let why = "check the name; as in SQL, upper-case letters need double quotes: '\"OutboxMessages\"'";
        FatalProblem::no_table(name, why)
    })?;
    let details =
        admin.query("inspect the table", Operation::Operate, DETAILS, &[&outbox.oid.to_string()]).await?;
    let columns = outbox.columns.iter().zip(details).map(|(column, row)| TableColumn {
        name: column.name.clone(),
        type_name: row.get("type_name"),
        class: if row.get("is_text") { TypeClass::Text } else { TypeClass::of(column.type_id) },
        not_null: row.get("not_null"),
        is_key: row.get("is_key"),
    });
    Ok(TableSample { columns: columns.collect(), outbox, rows: Vec::new() })
}

/// Reads the `limit` most recently written rows into `table`. This scans the table.
pub(crate) async fn read_recent_rows(
    admin: &Admin,
    table: &mut TableSample,
    limit: u32,
) -> Result<(), Error> {
    read_rows(admin, table, &format!("order by age(o.xmin), o.ctid desc limit {limit}")).await
}

/// Reads some rows from the last pages of the table, which are usually recent, without scanning it.
pub(crate) async fn read_last_rows(admin: &Admin, table: &mut TableSample) -> Result<(), Error> {
    let pages =
        format!("pg_relation_size({}::oid) / current_setting('block_size')::bigint", table.outbox.oid);
    let is_late = format!("o.ctid >= (select format('(%s,0)', greatest({pages} - 2, 0))::tid)");
    read_rows(admin, table, &format!("where {is_late} limit 50")).await
}

/// Reads one unmarked row for each combination of the columns that usually decide its route. It reads none if the target marks
/// no rows, and fails if the search takes more than a few seconds.
pub(crate) async fn read_unsent_rows(
    admin: &Admin,
    table: &mut TableSample,
    target: &RelayTarget,
) -> Result<(), Error> {
    table.rows.clear();
    let Some(marking) = &target.marking else { return Ok(()) };
    let outbox = &table.outbox;
    let roles = [Role::AggregateType, Role::EventType, Role::RoutingKey, Role::Exchange];
    let columns = roles.iter().filter_map(|role| outbox.find_column(&target.mapping.get(*role).column));
    let route = comma_list(columns.map(|column| format!("{}::text", column.reference())));
    let is_unmarked = Mark::find(outbox, marking)?.is_unmarked;
    let clauses = format!(
        "where {is_unmarked} and o.ctid = any (array(
           select distinct on (array[{route}]::text[]) o.ctid from {} o where {is_unmarked} limit 200))",
        outbox.from()
    );
    admin.rehearse("read the unsent rows", read_rows(admin, table, &clauses)).await
}

/// Reads the rows `o` that the SQL `clauses` select.
async fn read_rows(admin: &Admin, table: &mut TableSample, clauses: &str) -> Result<(), Error> {
    let (what, outbox) = ("read recent rows", &table.outbox);
    preflight::require_trusted_code(admin, &outbox.name, Access::Select).await?;
    let (cells, from) = (outbox.bytes(admin.encoding()), outbox.from());
    let statement = format!("select {cells} from (select * from {from} o {clauses}) o");
    source::create_helper_functions(admin, what, &statement).await?;
    let rows = admin.query_within(what, Operation::Operate, SCAN_TIMEOUT, &statement, &[]).await;
    let rows = rows.map_err(|error| with_select_grants(admin, error, std::slice::from_ref(outbox)))?;
    table.rows = rows.iter().rev().map(|row| row.get(0)).collect();
    Ok(())
}

impl TableSample {
    /// Reads the `limit` latest rows. If an index begins with the column `time`, they are those with the latest event times.
    /// Otherwise this is [`read_recent_rows`].
    pub(crate) async fn read_latest_rows(
        &mut self,
        admin: &Admin,
        time: &str,
        limit: u32,
    ) -> Result<(), Error> {
        let oid = self.outbox.oid.to_string();
        if !admin.exists("inspect the table", Operation::Operate, HAS_TIME_INDEX, &[&oid, time]).await? {
            return read_recent_rows(admin, self, limit).await;
        }
        read_rows(admin, self, &format!("order by o.{} desc, o.ctid desc limit {limit}", quoted(time))).await
    }

    /// The OID of a column's base type, and its value in each row. `None` is NULL.
    pub(crate) fn values_of(&self, name: &str) -> Option<(u32, Vec<Option<String>>)> {
        let index = self.outbox.columns.iter().position(|column| column.name == name)?;
        let text = |value: &Vec<u8>| String::from_utf8_lossy(value).into_owned();
        let values = self.rows.iter().map(|row| row[index].as_ref().map(text)).collect();
        Some((self.outbox.columns[index].type_id, values))
    }

    /// Finds a column by its exact name.
    pub(crate) fn column(&self, name: &str) -> Option<&TableColumn> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// The relation message and one insert per row, as a slot would send them.
    pub(crate) fn frames(&self) -> impl Iterator<Item = Frame> {
        let Outbox { oid, columns, .. } = &self.outbox;
        let names: Vec<_> = self.outbox.names().map(str::as_bytes).collect();
        let types: Vec<_> = columns.iter().map(|column| column.type_id).collect();
        let relation = frames::relation(*oid, &names, &types);
        let inserts = self
            .rows
            .iter()
            .map(|row| frames::insert(*oid, &row.iter().map(Option::as_deref).collect::<Vec<_>>()));
        std::iter::once(relation).chain(inserts)
    }
}
