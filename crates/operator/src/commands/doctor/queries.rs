//! The queries of `doctor` that belong to no check of the diagnosis.

use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::quarantine::filter::Condition;
use postrider_postgres::quarantine::view::{query_quarantine, unreadable};
use postrider_postgres::sql::position::position;
use postrider_postgres::sql::quote::quoted;
use postrider_postgres::{Admin, Error, RelayTarget, TableName};
use postrider_relay::Position;

/// Lists the tables that publication $1 names outside the schema `postrider`.
const OTHER_TABLES: &str = "
select n.nspname::text, c.relname::text
from pg_publication p
join pg_publication_rel r on r.prpubid = p.oid
join pg_class c on c.oid = r.prrelid
join pg_namespace n on n.oid = c.relnamespace
where p.pubname = $1 and n.nspname <> 'postrider'";

/// Returns the quoted name of the target's publication if it contains only the outbox tables and Postrider's
/// own. `doctor --fix` alters no other publication, because that probably has other subscribers.
pub(crate) async fn exclusive_publication(
    admin: &Admin,
    target: &RelayTarget,
) -> Result<Option<String>, Error> {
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

/// Returns the positions of some pending events: those that are due first, and those that were stored first.
pub(crate) async fn sample_pending(admin: &Admin, slot: &str) -> Result<Vec<Position>, Error> {
    let rows = query_quarantine(
        admin,
        "list the scheduled events",
        include_str!("queries/sample.sql"),
        &Condition::of_slot(slot),
    )
    .await?;
    rows.iter().map(|row| position(row, 0)).collect::<Result<_, _>>().map_err(unreadable)
}
