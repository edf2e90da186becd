//! Removes the hashes of erased aggregates from `postrider.timer`.
//!
//! A hash includes the timer's name, which is stored nowhere else, so a row is found through the id of its last event.

use postrider_lookup::events::EventFilter;
use postrider_postgres::connect::client::Parameter;
use postrider_postgres::{Admin, Error, RelayTarget, TableName};
use tokio_postgres::types::Type;

use super::rows::SelectedRows;
use super::{commit_separately, query, with_operator_grants};

/// The ids of the selected events that can belong to a timer.
#[derive(Debug)]
pub(crate) struct SelectedTimers(Vec<String>);

impl SelectedTimers {
    /// Combines the events of `rows` with the stored ones, whose outbox rows may be gone.
    pub(crate) async fn new(
        admin: &Admin,
        target: &RelayTarget,
        filter: &EventFilter,
        rows: &SelectedRows,
    ) -> Result<Self, Error> {
        // `postrider.schedule` writes only to the standard outbox.
        if !target.tables().contains(&TableName::default_outbox()) {
            return Ok(Self(Vec::new()));
        }
        let statement = format!(
            "select q.outbox_id from postrider.quarantine q where q.due_at is not null and {}",
            filter.stored_condition()
        );
        let stored = query(admin, &statement, &[]).await?;
        let stored = stored.iter().filter_map(|row| row.get::<_, Option<String>>(0));
        Ok(Self(stored.chain(rows.timer_ids.iter().cloned()).collect()))
    }

    /// Counts the rows that [`Self::erase`] would change.
    pub(crate) async fn count(&self, admin: &Admin) -> Result<u64, Error> {
        self.run(admin, include_str!("count_timers.sql")).await
    }

    /// Overwrites the rows, and returns their number.
    pub(crate) async fn erase(&self, admin: &Admin) -> Result<u64, Error> {
        self.run(admin, include_str!("overwrite_timers.sql")).await
    }

    async fn run(&self, admin: &Admin, statement: &str) -> Result<u64, Error> {
        if self.0.is_empty() {
            return Ok(0);
        }
        let parameters: [Parameter<'_>; 1] = [(&self.0, Type::TEXT_ARRAY)];
        let rows = commit_separately(admin, || query(admin, statement, &parameters)).await;
        Ok(with_operator_grants(admin, rows).await?[0].get::<_, i64>("timers").cast_unsigned())
    }
}
