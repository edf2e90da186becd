//! `postrider init`: installs or upgrades the schema, creates the publication and slot, and records the slot. It also finds
//! what the new objects would do to other users of the database: subscribers and backups.
//!
//! The publication is created before the slot, because a slot cannot decode WAL older than its publication.

use super::apply::{INIT_ROLES, apply, install, install_schema};
use super::component::Component;
use super::plan::{self, Needs, Planned};
use super::polling::{install_polling_schema, install_triggers, polling_plan};
use super::slot::{ensure_slot, record_of, recorded_slots};
use super::switch::switch_to_polling;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::relay_row;
use crate::preflight::schema_version::INIT;
use crate::preflight::source_kind::Source;
use crate::source::backfill::Backfill;
use crate::source::wal::create_slot::SlotOptions;
use crate::source::wal::progress::Progress;
use crate::sql::quote::{comma_list, literal, quoted};
use crate::sql::target::RelayTarget;
use crate::{preflight, source};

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

/// Lists the steps of `init` without running them.
pub async fn init_plan(
    admin: &Admin,
    target: &RelayTarget,
    options: SlotOptions,
) -> Result<Vec<Planned>, Error> {
    if preflight::source(admin, target.slot()).await? == Source::Polling {
        return polling_plan(admin, target).await;
    }
    let mut plan = plan::steps(admin, Component::Relay(target, Source::Wal)).await?;
    plan.push(publication_step(admin, target).await?);
    let inspection = preflight::inspect(admin, target).await?;
    if inspection.slot.as_ref().is_some_and(|slot| !slot.is_ours(&inspection.database)) {
        inspection.check_slot(target)?;
    }
    plan.push(Planned {
        object: format!("slot {}", target.slot()),
        present: inspection.slot.is_some(),
        sql: source::create_slot_sql(admin, target, options),
        needs: Needs::Replication,
    });
    plan.push(Planned {
        object: record_of(target),
        present: inspection.slot.is_some() && inspection.record.is_some(),
        sql: relay_row::write()
            .replace("$1::text", &literal(target.slot()))
            .replace("$2::text", &literal(target.publication())),
        needs: Needs::Schema,
    });
    Ok(plan)
}

/// Creates what is missing and upgrades what is outdated, then checks everything as [`preflight::check`] does. `backfill`
/// selects rows that are older than the slot. They can be identified only while the slot is being created.
pub async fn init_with_backfill(
    admin: &Admin,
    target: &RelayTarget,
    options: SlotOptions,
    backfill: Option<&Backfill>,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<(), Error> {
    if preflight::source(admin, target.slot()).await? == Source::Polling {
        return Box::pin(init_polling(admin, target, backfill, on_progress)).await;
    }
    preflight::require_direct_connection(admin).await?;
    create_objects(admin, target, on_progress).await?;
    ensure_slot(admin, target, options, backfill, on_progress).await.map(drop)
}

/// Installs, upgrades or repairs the polling source. A relay that reads the WAL is switched to it. `backfill`
/// selects existing rows to send first, and applies only to a new relay.
pub async fn init_polling(
    admin: &Admin,
    target: &RelayTarget,
    backfill: Option<&Backfill>,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<(), Error> {
    let inspection = install_polling_schema(admin, target, backfill, on_progress).await?;
    if inspection.record.is_some() && inspection.source().kind() == Source::Wal {
        let is_lost = inspection.check_slot(target).is_err_and(|problem| problem.reason != Reason::SlotKind);
        return Box::pin(switch_to_polling(admin, target, is_lost, on_progress)).await;
    }
    install_triggers(admin, target, &inspection, backfill, on_progress).await
}

/// Installs or upgrades the schema and creates the publication.
pub(super) async fn create_objects(
    admin: &Admin,
    target: &RelayTarget,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<(), Error> {
    install_schema(admin, Component::Relay(target, Source::Wal), target, INIT, on_progress).await?;
    let publication = publication_step(admin, target).await?;
    apply(admin, std::slice::from_ref(&publication), "postrider init").await?;
    on_progress(publication.progress());
    Ok(())
}

/// Lists the steps of [`init_roles`] without running them. `source` need not be installed yet.
pub async fn roles_plan_for(
    admin: &Admin,
    target: &RelayTarget,
    source: Source,
) -> Result<Vec<Planned>, Error> {
    plan::steps(admin, Component::Roles(target, source)).await
}

/// Creates the roles of `roles.sql` and grants their privileges. Call [`init_with_backfill`] first.
pub async fn init_roles(
    admin: &Admin,
    target: &RelayTarget,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<(), Error> {
    let roles = Component::Roles(target, preflight::source(admin, target.slot()).await?);
    install(admin, roles, INIT_ROLES, on_progress).await
}

/// Lists the steps of [`init_inbox`] without running them.
pub async fn inbox_plan(admin: &Admin) -> Result<Vec<Planned>, Error> {
    plan::steps(admin, Component::Inbox).await
}

/// Installs or upgrades the inbox in one transaction. It needs no publication or slot.
pub async fn init_inbox(admin: &Admin, on_progress: &mut (dyn FnMut(Progress) + Send)) -> Result<(), Error> {
    install(admin, Component::Inbox, "postrider init --inbox", on_progress).await
}

async fn publication_step(admin: &Admin, target: &RelayTarget) -> Result<Planned, Error> {
    let publication = target.publication();
    let tables = target.tables_with_command();
    let find = "select from pg_publication where pubname = $1";
    Ok(Planned {
        object: format!("publication {}", quoted(publication)),
        present: admin.exists("check for existing objects", Operation::Relay, find, &[publication]).await?,
        sql: format!(
            "create publication {} for table {}\n  with (publish = 'insert', \
             publish_via_partition_root = true)",
            quoted(publication),
            comma_list(&tables),
        ),
        needs: Needs::Tables(tables),
    })
}

/// Tables or columns that `init` is about to create, and that another publication would send.
#[derive(Debug)]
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
        Some((target, Source::Wal)) => (Component::Relay(target, Source::Wal), "`postrider sql schema`"),
        Some((target, Source::Polling)) => {
            (Component::Relay(target, Source::Polling), "`postrider sql schema`, `coverage` and `polling`")
        }
        None => (Component::Inbox, "`postrider sql inbox` and `inbox_deferred`"),
    };
    if publications.is_empty() || !plan::adds_columns(admin, component).await? {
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
