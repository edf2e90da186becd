//! Decides whether `doctor --fix` may alter the configured publication.

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::sql::quote::quoted;
use crate::sql::target::{RelayTarget, TableName};

/// Lists the tables that publication $1 names outside the schema `postrider`.
const OTHER_TABLES: &str = "
select n.nspname::text, c.relname::text
from pg_publication p
join pg_publication_rel r on r.prpubid = p.oid
join pg_class c on c.oid = r.prrelid
join pg_namespace n on n.oid = c.relnamespace
where p.pubname = $1 and n.nspname <> 'postrider'";

/// Returns the quoted name of the target's publication if it contains only the outbox tables and Postrider's
/// own. Any other publication probably has other subscribers.
pub async fn exclusive_publication(admin: &Admin, target: &RelayTarget) -> Result<Option<String>, Error> {
    let (what, name) = ("inspect the publication", target.publication());
    let by_schema = match admin.version() {
        ..15 => "false",
        _ => "oid in (select pnpubid from pg_publication_namespace)",
    };
    let open_ended =
        format!("select from pg_publication where pubname = $1 and (puballtables or {by_schema})");
    if admin.exists(what, Operation::Relay, &open_ended, &[name]).await? {
        return Ok(None);
    }
    let rows = admin.query(what, Operation::Relay, OTHER_TABLES, &[name]).await?;
    let mut tables =
        rows.iter().map(|row| TableName { schema: row.get("nspname"), table: row.get("relname") });
    Ok(tables.all(|table| target.tables().contains(&table)).then(|| quoted(name)))
}
