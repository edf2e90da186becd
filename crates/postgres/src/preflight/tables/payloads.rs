//! The table `postrider.payload_table`, which records every table that has received a relay's payloads.
//!
//! The schema of a release before 0.15.0 lacks the table, and records nothing.

use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::has_own_table;
use crate::preflight::relay_row::COMMITS_LOCALLY;
use crate::sql::target::TableName;

/// Lists the existing tables of the relay $1, and the archives of the relays that have read one of the tables $2. It leaves out
/// the tables $3 and their partitions.
const READ: &str = "
with recorded as (select * from postrider.payload_tables()),
known as (
  select t.relation, t.relation = postrider.find_table(name) and name = any ($2) as is_outbox
  from unnest($3) name, postrider.table_tree(postrider.find_table(name)) t)
select n.nspname::text, c.relname::text, bool_and(p.is_archive) as is_archive, bool_or(p.slot = $1) as is_own,
  has_schema_privilege(n.oid, 'usage') and has_table_privilege(c.oid, 'select') and has_table_privilege(c.oid, 'delete')
    as may_delete,
  exists (select from postrider.table_tree(c.oid) join known using (relation)) as has_configured_partition
from recorded p join pg_class c on c.oid = p.relation join pg_namespace n on n.oid = c.relnamespace
where p.relation not in (select relation from known) and (p.slot = $1
  or p.is_archive and p.slot in (select slot from recorded join known using (relation) where is_outbox))
group by n.oid, n.nspname, c.oid, c.relname order by 1, 2";

/// A table that has received payloads.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts, each a column of the query")]
pub struct PayloadTable {
    /// Its present name.
    pub name: TableName,
    /// It is an archive, and not a former outbox table.
    pub is_archive: bool,
    /// It belongs to the configured relay, and not only to another one of the same outbox.
    pub is_own: bool,
    /// The role may select and delete its rows.
    pub may_delete: bool,
    /// One of its partitions is a configured table.
    pub has_configured_partition: bool,
}

/// Adds those of the tables that exist. A lost commit is harmless, because the caller writes no payload before it.
pub(crate) async fn record(
    admin: &Admin,
    slot: &str,
    outboxes: &[String],
    archive: Option<&TableName>,
) -> Result<(), Error> {
    if !has_own_table(admin, "payload_table").await? {
        return Ok(());
    }
    let statement = format!("select postrider.record_payload_tables($1, $2, $3) where {COMMITS_LOCALLY}");
    let archive = archive.map(ToString::to_string);
    let parameters: [Parameter<'_>; 3] =
        [(&slot, Type::TEXT), (&outboxes, Type::TEXT_ARRAY), (&archive, Type::TEXT)];
    let what = "record the tables that have payloads";
    admin.query_within(what, Operation::Relay, QUERY_TIMEOUT, &statement, &parameters).await.map(drop)
}

/// Returns the tables that may have payloads of these outbox tables, other than those themselves and `archive`.
pub async fn unconfigured(
    admin: &Admin,
    slot: &str,
    outboxes: &[TableName],
    archive: Option<&TableName>,
) -> Result<Vec<PayloadTable>, Error> {
    if !has_own_table(admin, "payload_table").await? {
        return Ok(Vec::new());
    }
    let configured: Vec<String> = outboxes.iter().chain(archive).map(ToString::to_string).collect();
    let outboxes = &configured[..outboxes.len()];
    let parameters: [Parameter<'_>; 3] =
        [(&slot, Type::TEXT), (&outboxes, Type::TEXT_ARRAY), (&configured, Type::TEXT_ARRAY)];
    let what = "read the tables that have payloads";
    let rows = admin.query_within(what, Operation::Operate, QUERY_TIMEOUT, READ, &parameters).await?;
    let table = |row: &Row| PayloadTable {
        name: TableName { schema: row.get("nspname"), table: row.get("relname") },
        is_archive: row.get("is_archive"),
        is_own: row.get("is_own"),
        may_delete: row.get("may_delete"),
        has_configured_partition: row.get("has_configured_partition"),
    };
    Ok(rows.iter().map(table).collect())
}
