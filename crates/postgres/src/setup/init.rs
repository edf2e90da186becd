//! `postrider init`: installs or upgrades the schema, creates the publication and slot, and records the slot.
//!
//! The publication is created before the slot, because a slot cannot decode WAL older than its publication.

use super::plan::{Component, Needs, Planned};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, Reason};
use crate::preflight::checks::INIT;
use crate::preflight::inspect::Inspection;
use crate::preflight::relay_row;
use crate::preflight::source_kind::Source;
use crate::setup::apply;
use crate::setup::plan;
use crate::setup::polling::{init_polling, polling_plan};
use crate::source::backfill::{self, Backfill};
use crate::source::wal::create_slot::SlotOptions;
use crate::source::wal::progress::Progress;
use crate::sql::quote::{comma_list, literal, quoted};
use crate::sql::target::RelayTarget;
use crate::{preflight, source};

/// Lists the steps of `init` without running them.
pub async fn init_plan(
    admin: &Admin,
    target: &RelayTarget,
    options: SlotOptions,
) -> Result<Vec<Planned>, Error> {
    if preflight::source(admin, target.slot()).await? == Source::Polling {
        return polling_plan(admin, target).await;
    }
    let mut plan = plan::plan(admin, Component::Relay(target)).await?;
    plan.push(publication(admin, target).await?);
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
        sql: relay_row::WRITE
            .replace("$1::text", &literal(target.slot()))
            .replace("$2::text", &literal(target.publication()))
            .trim()
            .to_owned(),
        needs: Needs::Schema,
    });
    Ok(plan)
}

/// Creates what is missing and upgrades what is outdated, then checks everything as [`Admin::check`] does.
pub(crate) async fn init(
    admin: &Admin,
    target: &RelayTarget,
    options: SlotOptions,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<(), Error> {
    init_with_backfill(admin, target, options, None, on_progress).await
}

/// Like [`init()`], but also prepares a backfill of the rows that are older than the slot. Those rows
/// can be identified only while the slot is being created.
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
    ensure_slot(admin, target, options, backfill, on_progress).await
}

/// Installs or upgrades the schema and creates the publication.
pub(super) async fn create_objects(
    admin: &Admin,
    target: &RelayTarget,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<(), Error> {
    install_schema(admin, Component::Relay(target), target, INIT, on_progress).await?;
    let publication = publication(admin, target).await?;
    apply::apply(admin, std::slice::from_ref(&publication), "postrider init").await?;
    on_progress(publication.progress());
    Ok(())
}

/// Installs or upgrades the schema, and checks that the outbox tables exist. `command` is what the user runs
/// to try again.
pub(super) async fn install_schema(
    admin: &Admin,
    component: Component<'_>,
    target: &RelayTarget,
    command: &str,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<Inspection, Error> {
    // Do not create an empty outbox in place of a renamed one. The steps below report any other error.
    if let Ok(inspection) = preflight::inspect(admin, target).await {
        inspection.check_not_renamed(target)?;
    }
    apply::install(admin, component, command, on_progress).await?;
    // Custom outbox tables are never created here.
    let inspection = preflight::inspect(admin, target).await?;
    inspection.check_tables(target)?;
    Ok(inspection)
}

/// Lists the steps of [`init_roles()`] without running them.
pub(crate) async fn roles_plan(admin: &Admin, target: &RelayTarget) -> Result<Vec<Planned>, Error> {
    roles_plan_for(admin, target, Source::Wal).await
}

/// Like [`roles_plan()`], for a database in which `source` is yet to be installed.
pub async fn roles_plan_for(
    admin: &Admin,
    target: &RelayTarget,
    source: Source,
) -> Result<Vec<Planned>, Error> {
    plan::plan(admin, Component::Roles(target, source)).await
}

/// Creates the roles of `roles.sql` and grants their privileges. Call [`init()`] first.
pub async fn init_roles(
    admin: &Admin,
    target: &RelayTarget,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<(), Error> {
    let roles = Component::Roles(target, preflight::source(admin, target.slot()).await?);
    apply::install(admin, roles, "postrider init --roles", on_progress).await
}

/// Lists the steps of [`init_inbox()`] without running them.
pub async fn inbox_plan(admin: &Admin) -> Result<Vec<Planned>, Error> {
    plan::plan(admin, Component::Inbox).await
}

/// Installs or upgrades the inbox in one transaction. It needs no publication or slot.
pub async fn init_inbox(admin: &Admin, on_progress: &mut (dyn FnMut(Progress) + Send)) -> Result<(), Error> {
    apply::install(admin, Component::Inbox, "postrider init --inbox", on_progress).await
}

/// Creates and records the slot if necessary, then runs [`Admin::check`].
pub(crate) async fn ensure_slot(
    admin: &Admin,
    target: &RelayTarget,
    options: SlotOptions,
    backfill: Option<&Backfill>,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<(), Error> {
    preflight::require_source(admin, target.slot(), Source::Wal).await?;
    let inspection = preflight::inspect(admin, target).await?;
    // A promoted slot is left to the relay, which may be able to prove that it has no gap.
    let promoted = inspection.awaits_adoption(target);
    let result = if promoted { Ok(()) } else { inspection.check(target) };
    let (must_create, must_record) = match result.as_ref().map_err(|problem| problem.reason) {
        Ok(()) => (false, false),
        Err(Reason::SlotUnrecorded) => (false, true),
        Err(Reason::NoSlot) => (true, true),
        Err(_) => return result.map_err(Error::from),
    };
    let backfill_started = must_record && source::has_started_backfill(admin, target).await?;
    if must_record && !must_create && (backfill_started || backfill.is_some()) {
        return Err(backfill::slot_already_exists(target).into());
    }
    if let Some(backfill) = backfill.filter(|_| must_record) {
        source::create_slot_with_backfill(admin, target, options, backfill, on_progress).await?;
    } else if must_create {
        if backfill_started {
            source::delete_backfill(admin, target).await?;
        }
        source::create_slot(admin, target, options, on_progress).await?;
    }
    on_progress(Progress::Object { object: format!("slot {}", target.slot()), created: must_create });
    if must_record && backfill.is_none() {
        preflight::record_slot(admin, Operation::Relay, target).await?;
    }
    on_progress(Progress::Object { object: record_of(target), created: must_record });
    if promoted { Ok(()) } else { preflight::check(admin, target, None).await.map(drop) }
}

async fn publication(admin: &Admin, target: &RelayTarget) -> Result<Planned, Error> {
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

fn record_of(target: &RelayTarget) -> String {
    format!("record of the slot {} in postrider.relay", target.slot())
}
