//! Keeps a new relay from passing over the rows that its tables already have, unless `init --existing` has decided about them.

use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::preflight::untrusted_code::Access;
use postrider_postgres::{Admin, Error, FatalProblem, Reason, RelayTarget, TableName, preflight, setup};
use postrider_terminal::notice;

/// Returns whether a table is partitioned, if it or one of its partitions has a page. This needs no privilege on the table.
const USED_TABLE: &str = "
select c.relkind = 'p' from pg_class c join pg_namespace n on n.oid = c.relnamespace
where n.nspname = $1 and c.relname = $2 and c.relkind in ('r', 'p') and exists (
  select from (select c.oid union select relid from pg_partition_tree(c.oid)) t where pg_relation_size(t.oid) > 0)";

/// Fails if a table has rows. Call it before the relay is set up.
pub(crate) async fn refuse(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    let Some(table) = table_with_rows(admin, target).await? else { return Ok(()) };
    let what = format!("the table {table} already has rows, which a new relay would not send");
    // A complete command could lack this one's options, and so address another relay.
    let why = "run postrider init with the same options, and add --existing publish to send them first; if they are not events \
        or were sent before, add --existing skip instead, and prune may then delete them";
    Err(FatalProblem::new(Reason::ExistingRows, what, why).into())
}

/// Records a gap if rows were committed after [`refuse`] had found none. They may be older than the relay's source.
pub(crate) async fn record_late_arrivals(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    if let Some(table) = table_with_rows(admin, target).await? {
        setup::record_early_rows(admin, target.slot()).await?;
        notice(&format!("rows were written to {table} during the set-up, so they are recorded as a gap"));
    }
    Ok(())
}

/// A table that the role cannot read safely counts as having rows if it has ever had any.
async fn table_with_rows<'a>(admin: &Admin, target: &'a RelayTarget) -> Result<Option<&'a TableName>, Error> {
    const WHAT: &str = "look for existing rows";
    for table in target.tables() {
        let used = admin.query(WHAT, Operation::Relay, USED_TABLE, &[&table.schema, &table.table]).await?;
        let Some(is_partitioned) = used.first().map(|row| row.get::<_, bool>(0)) else { continue };
        let any_row = format!("select from {}{table} limit 1", if is_partitioned { "" } else { "only " });
        let read = async {
            preflight::require_trusted_code(admin, table, Access::Select).await?;
            admin.exists(WHAT, Operation::Relay, &any_row, &[]).await
        };
        match read.await {
            Ok(false) => {}
            Ok(true) | Err(Error::Stop(_)) => return Ok(Some(table)),
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}
