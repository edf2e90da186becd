//! Finds what the objects that `init` creates would do to other users of the database: subscribers and backups.

use super::plan::{Component, Planned};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight;
use crate::preflight::source_kind::Source;
use crate::setup::plan;
use crate::setup::slot::recorded_slots;
use crate::sql::quote::comma_list;
use crate::sql::target::RelayTarget;

/// The publications that would include a new table of the schema `postrider`. `{in schema}` needs PostgreSQL 15.
const PUBLICATIONS: &str =
    "select quote_ident(pubname) from pg_publication p where puballtables {in schema} order by 1";
const IN_SCHEMA: &str =
    "or exists (select from pg_publication_namespace s join pg_namespace n on n.oid = s.pnnspid
    where s.pnpubid = p.oid and n.nspname = 'postrider')";

/// The slots that can read a publication of this database. The server does not record which one they read.
const OTHER_SLOTS: &str = "select slot_name::text from pg_replication_slots
    where plugin = 'pgoutput' and database = current_database() and slot_name <> $1 order by 1";

/// Returns the database's owner if `pg_dump` would fail for that role in the schema `postrider`.
const OWNER_WITHOUT_ACCESS: &str = "
select d.datdba::regrole::text from pg_database d, pg_namespace n
where d.datname = current_database() and n.nspname = 'postrider' and not (
  has_schema_privilege(d.datdba, n.oid, 'usage') and not exists (
    select from pg_class c where c.relnamespace = n.oid
      and case when c.relkind in ('r', 'p', 'S') then not has_table_privilege(d.datdba, c.oid, 'select') end))";

/// Tables or columns that `init` is about to create, and that another publication would send.
#[derive(Debug)]
#[non_exhaustive]
pub struct PublishedTables {
    /// The publications, the consequence and what to do.
    pub problem: FatalProblem,
    /// Whether the database has a slot that may belong to a subscriber.
    pub has_subscriber: bool,
}

/// Checks the installation of a relay with this source, or of the inbox if there is no `relay`.
///
/// A subscriber stops applying changes to all of its tables when it receives a row of a table or column that it lacks.
pub async fn published_tables(
    admin: &Admin,
    relay: Option<(&RelayTarget, Source)>,
) -> Result<Option<PublishedTables>, Error> {
    const WHAT: &str = "look for subscribers";
    let names = async |statement: &str, parameters: &[&str]| {
        let rows = admin.query(WHAT, Operation::Create, statement, parameters).await?;
        Ok::<Vec<String>, Error>(rows.iter().map(|row| row.get(0)).collect())
    };
    let in_schema = if admin.version() >= 15 { IN_SCHEMA } else { "" };
    let publications = names(&PUBLICATIONS.replace("{in schema}", in_schema), &[]).await?;
    let (component, files) = match relay {
        Some((target, Source::Wal)) => (Component::Relay(target), "`postrider sql schema`"),
        Some((target, Source::Polling)) => {
            (Component::Polling(target), "`postrider sql schema`, `coverage` and `polling`")
        }
        None => (Component::Inbox, "`postrider sql inbox` and `inbox_deferred`"),
    };
    if publications.is_empty() || !plan::plan(admin, component).await?.iter().any(Planned::adds_columns) {
        return Ok(None);
    }
    let mut slots = names(OTHER_SLOTS, &[relay.map_or("", |(target, _)| target.slot())]).await?;
    if preflight::has_own_table(admin, "relay").await? {
        let relays = recorded_slots(admin, WHAT, Operation::Create).await?;
        slots.retain(|slot| !relays.contains(slot));
    }
    let readers = if slots.is_empty() {
        "no other slot reads it at present".to_owned()
    } else {
        format!("these slots may be reading it: {}", comma_list(&slots))
    };
    let what = format!(
        "the publication {} would also send the new tables or columns in the schema postrider, and {readers}",
        publications.join(" and the publication ")
    );
    let partitions = if preflight::has_own_table(admin, "outbox_default").await? {
        "; the outbox gets a new partition every day, so such a publication also needs publish_via_partition_root = true"
    } else {
        ""
    };
    let why = format!(
        "a subscriber that lacks them stops replicating all of its tables; first run the output of {files} on each \
         subscriber, or change the publication to list its tables; then, or if no reader is a PostgreSQL subscriber, run \
         init with --subscribers-ready{partitions}"
    );
    let problem = FatalProblem::new(Reason::NoSchema, what, why);
    Ok(Some(PublishedTables { problem, has_subscriber: !slots.is_empty() }))
}

/// Returns the grants that the database's owner needs in order to keep running `pg_dump`, if it lacks them.
pub async fn owner_backup_problem(admin: &Admin) -> Result<Option<FatalProblem>, Error> {
    let rows = admin.query("look up privileges", Operation::Create, OWNER_WITHOUT_ACCESS, &[]).await?;
    Ok(rows.first().map(|row| {
        let owner: &str = row.get(0);
        let what = format!("pg_dump fails for {owner}, the owner of this database");
        let why = "that role may not read everything in the schema postrider; the fix allows it, including the payloads of \
            stored events; any other role that takes backups needs the same grants";
        FatalProblem::new(Reason::Rights, what, why).fixes([
            format!("grant usage on schema postrider to {owner}"),
            format!("grant select on all tables in schema postrider to {owner}"),
            format!("grant select on all sequences in schema postrider to {owner}"),
        ])
    }))
}
