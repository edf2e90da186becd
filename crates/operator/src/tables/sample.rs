//! Describes a table and reads its most recent rows, for `preview`, `config --from-table` and `doctor`.

use postrider_lookup::events::{OutboxRow, with_select_grants};
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::marking::row::mark::Mark;
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::preflight::untrusted_code::Access;
use postrider_postgres::quarantine::looks_like_due_time;
use postrider_postgres::quarantine::view::SCAN_TIMEOUT;
use postrider_postgres::source::backfill::frames;
use postrider_postgres::sql::quote::{comma_list, quoted};
use postrider_postgres::{Admin, Error, FatalProblem, RelayTarget, TableName, TypeClass, preflight, source};
use postrider_relay::{Columns, Role};

use crate::listing::CONTENT_BYTES;

/// The columns of a table that replication sends, and optionally some of its rows.
#[derive(Clone, Debug)]
pub(crate) struct TableSample {
    pub(crate) outbox: Outbox,
    /// The columns in table order.
    pub(crate) columns: Vec<TableColumn>,
    /// Each row's values as PostgreSQL prints them, oldest row first. Filled by [`Self::keep`].
    pub(crate) rows: Vec<Vec<Option<Vec<u8>>>>,
}

/// One column of a [`TableSample`].
#[derive(Clone, Debug)]
pub(crate) struct TableColumn {
    /// The unquoted name.
    pub(crate) name: String,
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

/// Selects some rows of a table.
#[derive(Clone, Copy)]
pub(crate) enum Rows<'a> {
    /// This many of the most recently written rows. Finding them scans the table.
    Recent(u32),
    /// If an index begins with this column, the given number of rows with the latest times in it. Otherwise [`Self::Recent`].
    Latest(&'a str, u32),
    /// Some rows from the last pages of the table, which are usually recent. This needs no scan.
    Last,
    /// One unmarked row for each combination of the columns that usually decide its route, if the target marks rows. The
    /// search fails if it takes more than a few seconds.
    Unsent(&'a RelayTarget),
}

impl TableSample {
    /// Passes the selected rows to `visit`, one at a time and oldest first. A value above `bytes_max` is left out.
    pub(crate) async fn visit(
        &self,
        admin: &Admin,
        rows: Rows<'_>,
        bytes_max: usize,
        mut visit: impl FnMut(&OutboxRow),
    ) -> Result<(), Error> {
        let mut bounded = self.clone();
        bounded.outbox.value_bytes_max = bytes_max;
        bounded.read(admin, rows, |cells| visit(&OutboxRow::of_cells(&self.outbox, cells))).await
    }

    /// Keeps the oldest of the selected rows, until they fill [`CONTENT_BYTES`]. Oversized rows are left out.
    pub(crate) async fn keep(&mut self, admin: &Admin, rows: Rows<'_>) -> Result<(), Error> {
        let (mut kept, mut bytes) = (Vec::new(), 0);
        let keep = |cells: &[Option<&[u8]>]| {
            let is_whole = cells.iter().flatten().all(|cell| frames::omitted_bytes(cell).is_none());
            if is_whole && bytes < CONTENT_BYTES {
                bytes += cells.iter().flatten().map(|cell| cell.len()).sum::<usize>();
                kept.push(cells.iter().map(|cell| cell.map(<[u8]>::to_vec)).collect());
            }
        };
        self.read(admin, rows, keep).await?;
        self.rows = kept;
        Ok(())
    }

    /// The description of the table with only these columns.
    pub(crate) fn narrowed(&self, names: &[&str]) -> Self {
        let (mut outbox, mut columns) = (self.outbox.clone(), self.columns.clone());
        outbox.columns.retain(|column| names.contains(&&*column.name));
        columns.retain(|column| names.contains(&&*column.name));
        Self { outbox, columns, rows: Vec::new() }
    }

    async fn read(
        &self,
        admin: &Admin,
        rows: Rows<'_>,
        mut visit: impl FnMut(&[Option<&[u8]>]),
    ) -> Result<(), Error> {
        let (what, outbox) = ("read recent rows", &self.outbox);
        let Some(clauses) = self.clauses(admin, rows).await? else { return Ok(()) };
        // The values are converted after the sort, so that the server need not hold them either.
        let statement = format!(
            "select {} from (
               select *, row_number() over () as postrider_age from (select * from {} o {clauses}) o
               order by postrider_age desc) o",
            outbox.bounded_bytes(admin.encoding()),
            outbox.from()
        );
        let read = async {
            preflight::require_trusted_code(admin, &outbox.name, Access::Select).await?;
            source::create_helper_functions(admin, what, &statement).await?;
            let query = admin.client().for_each_row(&statement, &[], |row| visit(&row.get::<_, Vec<_>>(0)));
            let result = admin.with_timeout(what, Operation::Operate, SCAN_TIMEOUT, query).await;
            result.map_err(|error| with_select_grants(admin, error, std::slice::from_ref(outbox)))
        };
        match rows {
            Rows::Unsent(_) => admin.rehearse("read the unsent rows", read).await,
            _ => read.await,
        }
    }

    /// The SQL clauses that select the rows `o`, newest first. `None` means that there are no such rows.
    async fn clauses(&self, admin: &Admin, rows: Rows<'_>) -> Result<Option<String>, Error> {
        let (outbox, oid) = (&self.outbox, self.outbox.oid.to_string());
        Ok(Some(match rows {
            Rows::Latest(time, limit)
                if admin
                    .exists("inspect the table", Operation::Operate, HAS_TIME_INDEX, &[&oid, time])
                    .await? =>
            {
                format!("order by o.{} desc, o.ctid desc limit {limit}", quoted(time))
            }
            Rows::Recent(limit) | Rows::Latest(_, limit) => {
                format!("order by age(o.xmin), o.ctid desc limit {limit}")
            }
            Rows::Last => {
                let pages = format!("pg_relation_size({oid}::oid) / current_setting('block_size')::bigint");
                format!("where o.ctid >= (select format('(%s,0)', greatest({pages} - 2, 0))::tid) limit 50")
            }
            Rows::Unsent(target) => {
                let Some(marking) = &target.marking else { return Ok(None) };
                let roles = [Role::AggregateType, Role::EventType, Role::RoutingKey, Role::Exchange];
                let columns =
                    roles.iter().filter_map(|role| outbox.find_column(&target.mapping.get(*role).column));
                let route = comma_list(columns.map(|column| format!("{}::text", column.reference())));
                let is_unmarked = Mark::find(outbox, marking)?.is_unmarked;
                format!(
                    "where {is_unmarked} and o.ctid = any (array(
                       select distinct on (array[{route}]::text[]) o.ctid from {} o where {is_unmarked} limit 200))",
                    outbox.from()
                )
            }
        }))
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
}
