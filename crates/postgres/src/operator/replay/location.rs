//! Finds the rows of a replay's plan again.
//!
//! A row is first looked for at its physical location, which needs no index. An update or a table rewrite moves it, and
//! it is then looked up by its id.

use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::connect::admin::Admin;
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::operator::quarantine_view::SCAN_TIMEOUT;
use crate::source;
use crate::source::backfill::outbox_table::Outbox;

/// Identifies an outbox row.
#[derive(Clone, Debug)]
pub struct RowLocation {
    /// The row's place in its plan.
    pub(super) index: usize,
    pub(super) table: u32,
    /// The partition that stores the row, or the table itself.
    relation: u32,
    ctid: String,
    xmin: String,
    id: Option<String>,
}

impl RowLocation {
    /// The select list that [`Self::read`] expects, for the row `o`.
    pub(super) fn columns(outbox: &Outbox) -> String {
        let (table, id) = (outbox.oid, id_text(outbox));
        format!(
            "{table}::oid as outbox, o.tableoid as relation, o.ctid::text as place, o.xmin::text as xid, {id} as id"
        )
    }

    pub(super) fn read(index: usize, row: &Row) -> Self {
        Self {
            index,
            table: row.get("outbox"),
            relation: row.get("relation"),
            ctid: row.get("place"),
            xmin: row.get("xid"),
            id: row.get("id"),
        }
    }
}

fn id_text(outbox: &Outbox) -> String {
    outbox.id_text().unwrap_or_else(|| "null::text".to_owned())
}

/// Builds a FROM clause with those of the given rows `o` that are still in this table. `e.at` counts the given rows from 1.
/// A row that has moved is left out if its id is not unique.
pub(super) fn from_locations(outbox: &Outbox) -> String {
    format!(
        "from (
           with given as materialized (
             select * from unnest($1, $2, $3::tid[], $4::xid[], $5) with ordinality e (outbox, relation, place, xid, id, at)
             where e.outbox = {oid}),
           in_place as materialized (
             select e.at, e.relation, e.place from given e
             join {table} o on o.ctid = e.place and o.tableoid = e.relation and o.xmin = e.xid
             where {id} is not distinct from e.id),
           moved as materialized (select * from given where at not in (select at from in_place))
           select * from in_place
           union all
           select e.at, min(o.tableoid), min(o.ctid) from moved e join {table} o on {has_id}
           where exists (select from moved) group by e.at having count(*) = 1) e
         join {table} o on o.ctid = e.place and o.tableoid = e.relation",
        oid = outbox.oid,
        table = outbox.from(),
        id = id_text(outbox),
        has_id = outbox.has_id("e.id"),
    )
}

/// Runs a statement that contains [`from_locations`] for the given rows.
pub(super) async fn query_locations(
    admin: &Admin,
    what: &str,
    statement: &str,
    rows: &[RowLocation],
) -> Result<Vec<Row>, Error> {
    let (tables, relations, ctids, xmins, ids): (Vec<_>, Vec<_>, Vec<_>, Vec<_>, Vec<_>) =
        rows.iter().map(|row| (row.table, row.relation, &row.ctid, &row.xmin, &row.id)).collect();
    let parameters: [Parameter<'_>; 5] = [
        (&tables, Type::OID_ARRAY),
        (&relations, Type::OID_ARRAY),
        (&ctids, Type::TEXT_ARRAY),
        (&xmins, Type::TEXT_ARRAY),
        (&ids, Type::TEXT_ARRAY),
    ];
    source::create_helper_functions(admin, what, statement).await?;
    admin.query_within(what, Operation::Operate, SCAN_TIMEOUT, statement, &parameters).await
}
