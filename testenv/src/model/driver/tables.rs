//! Changes `outbox.table` in the order of the Helm chart: the migration, `init` beside the old relays, and the handover.
//!
//! The second table receives an unrelated event before the handover and one after it. They must arrive in that order, and
//! no relay may have a gap.

use anyhow::{Context as _, Result};

use super::database::{self, OPERATOR, RELAY};
use super::{Driver, own_table};
use crate::Source;
use crate::model::reference::Model;
use crate::model::step::{DatabaseAction, RelayAction};

/// A rename alternates between these.
const NAMES: [&str; 2] = ["public.tenant", "public.renamed_tenant"];

impl Driver<'_> {
    pub(super) async fn change_tables(&mut self, action: DatabaseAction, model: &Model) -> Result<()> {
        let table = self.migrate(action).await?;
        self.second_table = (action != DatabaseAction::RemoveTable).then_some(table);
        self.grant_second_table().await?;
        let tables: Vec<_> = [self.outbox.table].into_iter().chain(self.second_table).collect();
        for &name in self.setup.relays() {
            let program = &mut self.deployments[name as usize].program;
            *program = program.clone().set("outbox.table", tables.join(","));
            self.init(name).await?;
        }
        self.write_unrelated_event(table).await?;
        for &name in self.setup.relays() {
            self.change_relay(RelayAction::Stop, name, model).await?;
            self.change_relay(RelayAction::Start, name, model).await?;
        }
        match self.second_table {
            Some(table) => self.write_unrelated_event(table).await,
            None => Ok(self.admin.batch_execute(&format!("drop table {table}")).await?),
        }
    }

    /// Runs the migration, and returns the name that the second table then has.
    async fn migrate(&self, action: DatabaseAction) -> Result<&'static str> {
        if action == DatabaseAction::AddTable {
            let (table, first) = (NAMES[0], self.outbox.table);
            // `init` refuses a table whose `due_at` would be ignored.
            let create = format!(
                "create table {table} (like {first} including all); alter table {table} drop if exists due_at"
            );
            self.admin.batch_execute(&create).await?;
            for relay in self.setup.relays().iter().filter(|_| self.setup.source == Source::Wal) {
                self.admin.batch_execute(&format!("alter publication {relay} add table {table}")).await?;
            }
            return Ok(table);
        }
        let table = self.second_table.context("find the second table")?;
        if action == DatabaseAction::RemoveTable {
            return Ok(table);
        }
        let renamed = NAMES[usize::from(table == NAMES[0])];
        let rename = format!("alter table {table} rename to {}", renamed.trim_start_matches("public."));
        self.admin.batch_execute(&rename).await?;
        Ok(renamed)
    }

    pub(super) async fn grant_second_table(&self) -> Result<()> {
        let Some(table) = self.second_table else { return Ok(()) };
        let privileges = own_table::relay_privileges(&self.setup);
        let grants = format!(
            "grant {privileges} on {table} to {RELAY}; grant select, delete on {table} to {OPERATOR}"
        );
        Ok(self.admin.batch_execute(&grants).await?)
    }

    async fn write_unrelated_event(&mut self, table: &str) -> Result<()> {
        let id = database::probe_id();
        self.admin.batch_execute(&self.outbox.probe_in(table, &id)).await?;
        self.traffic.push(id);
        Ok(())
    }
}
