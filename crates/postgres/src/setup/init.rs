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
use crate::source::backfill::{self, Backfill};
use crate::source::wal::create_slot::SlotOptions;
use crate::source::wal::progress::Progress;
use crate::sql::quote::{comma_list, literal, quoted};
use crate::sql::target::RelayTarget;

impl Admin {
    /// Lists the steps of `init` without running them.
    pub async fn init_plan(&self, target: &RelayTarget, options: SlotOptions) -> Result<Vec<Planned>, Error> {
        if self.source(target.slot()).await? == Source::Polling {
            return self.polling_plan(target).await;
        }
        let mut plan = self.plan(Component::Relay(target)).await?;
        plan.push(self.publication(target).await?);
        let inspection = self.inspect(target).await?;
        if inspection.slot.as_ref().is_some_and(|slot| !slot.is_ours(&inspection.database)) {
            inspection.check_slot(target)?;
        }
        plan.push(Planned {
            object: format!("slot {}", target.slot()),
            present: inspection.slot.is_some(),
            sql: self.create_slot_sql(target, options),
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
    pub async fn init(
        &self,
        target: &RelayTarget,
        options: SlotOptions,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        self.init_with_backfill(target, options, None, on_progress).await
    }

    /// Like [`Self::init`], but also prepares a backfill of the rows that are older than the slot. Those rows
    /// can be identified only while the slot is being created.
    pub async fn init_with_backfill(
        &self,
        target: &RelayTarget,
        options: SlotOptions,
        backfill: Option<&Backfill>,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        if self.source(target.slot()).await? == Source::Polling {
            return Box::pin(self.init_polling(target, backfill, on_progress)).await;
        }
        self.require_direct_connection().await?;
        self.create_objects(target, on_progress).await?;
        self.ensure_slot(target, options, backfill, on_progress).await
    }

    /// Installs or upgrades the schema and creates the publication.
    pub(super) async fn create_objects(
        &self,
        target: &RelayTarget,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        self.install_schema(Component::Relay(target), target, INIT, on_progress).await?;
        let publication = self.publication(target).await?;
        self.apply(std::slice::from_ref(&publication), "postrider init").await?;
        on_progress(publication.progress());
        Ok(())
    }

    /// Installs or upgrades the schema, and checks that the outbox tables exist. `command` is what the user runs
    /// to try again.
    pub(super) async fn install_schema(
        &self,
        component: Component<'_>,
        target: &RelayTarget,
        command: &str,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<Inspection, Error> {
        // Do not create an empty outbox in place of a renamed one. The steps below report any other error.
        if let Ok(inspection) = self.inspect(target).await {
            inspection.check_not_renamed(target)?;
        }
        self.install(component, command, on_progress).await?;
        // Custom outbox tables are never created here.
        let inspection = self.inspect(target).await?;
        inspection.check_tables(target)?;
        Ok(inspection)
    }

    /// Lists the steps of [`Self::init_roles`] without running them.
    pub async fn roles_plan(&self, target: &RelayTarget) -> Result<Vec<Planned>, Error> {
        self.roles_plan_for(target, Source::Wal).await
    }

    /// Like [`Self::roles_plan`], for a database in which `source` is yet to be installed.
    pub async fn roles_plan_for(&self, target: &RelayTarget, source: Source) -> Result<Vec<Planned>, Error> {
        self.plan(Component::Roles(target, source)).await
    }

    /// Creates the roles of `roles.sql` and grants their privileges. Call [`Self::init`] first.
    pub async fn init_roles(
        &self,
        target: &RelayTarget,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        let roles = Component::Roles(target, self.source(target.slot()).await?);
        self.install(roles, "postrider init --roles", on_progress).await
    }

    /// Lists the steps of [`Self::init_inbox`] without running them.
    pub async fn inbox_plan(&self) -> Result<Vec<Planned>, Error> {
        self.plan(Component::Inbox).await
    }

    /// Installs or upgrades the inbox in one transaction. It needs no publication or slot.
    pub async fn init_inbox(&self, on_progress: &mut (dyn FnMut(Progress) + Send)) -> Result<(), Error> {
        self.install(Component::Inbox, "postrider init --inbox", on_progress).await
    }

    /// Creates and records the slot if necessary, then runs [`Admin::check`].
    pub(crate) async fn ensure_slot(
        &self,
        target: &RelayTarget,
        options: SlotOptions,
        backfill: Option<&Backfill>,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        self.require_source(target.slot(), Source::Wal).await?;
        let inspection = self.inspect(target).await?;
        // A promoted slot is left to the relay, which may be able to prove that it has no gap.
        let promoted = inspection.awaits_adoption(target);
        let result = if promoted { Ok(()) } else { inspection.check(target) };
        let (must_create, must_record) = match result.as_ref().map_err(|problem| problem.reason) {
            Ok(()) => (false, false),
            Err(Reason::SlotUnrecorded) => (false, true),
            Err(Reason::NoSlot) => (true, true),
            Err(_) => return result.map_err(Error::from),
        };
        let backfill_started = must_record && self.has_started_backfill(target).await?;
        if must_record && !must_create && (backfill_started || backfill.is_some()) {
            return Err(backfill::slot_already_exists(target).into());
        }
        if let Some(backfill) = backfill.filter(|_| must_record) {
            self.create_slot_with_backfill(target, options, backfill, on_progress).await?;
        } else if must_create {
            if backfill_started {
                self.delete_backfill(target).await?;
            }
            self.create_slot(target, options, on_progress).await?;
        }
        on_progress(Progress::Object { object: format!("slot {}", target.slot()), created: must_create });
        if must_record && backfill.is_none() {
            self.record_slot(Operation::Relay, target).await?;
        }
        on_progress(Progress::Object { object: record_of(target), created: must_record });
        if promoted { Ok(()) } else { self.check(target, None).await.map(drop) }
    }

    async fn publication(&self, target: &RelayTarget) -> Result<Planned, Error> {
        let publication = target.publication();
        let tables = target.tables_with_command();
        let find = "select from pg_publication where pubname = $1";
        Ok(Planned {
            object: format!("publication {}", quoted(publication)),
            present: self
                .exists("check for existing objects", Operation::Relay, find, &[publication])
                .await?,
            sql: format!(
                "create publication {} for table {}\n  with (publish = 'insert', \
                 publish_via_partition_root = true)",
                quoted(publication),
                comma_list(&tables),
            ),
            needs: Needs::Tables(tables),
        })
    }
}

fn record_of(target: &RelayTarget) -> String {
    format!("record of the slot {} in postrider.relay", target.slot())
}
