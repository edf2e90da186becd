//! Checks that the events of [`crate::writer::Reminders`] are neither early nor lost, and that a cancellation
//! before the due time wins. PostgreSQL and the consumer share this machine's clock.

use std::collections::HashMap;
use std::time::SystemTime;

use anyhow::{Context as _, Result};
use tokio_postgres::Client;

/// The committed scheduled events by message id.
#[derive(Clone, Debug, Default)]
pub(super) struct Schedule(pub(super) HashMap<String, Reminder>);

#[derive(Clone, Copy, Debug)]
pub(super) struct Reminder {
    pub(super) due_at: SystemTime,
    pub(super) is_cancelled: bool,
    /// The cancellation is known to have committed before the due time. Otherwise either outcome is correct.
    pub(super) is_cancelled_in_time: bool,
}

impl Schedule {
    pub(super) async fn read(sql: &Client) -> Result<Self> {
        if sql.query_one("select to_regclass('shop.reminders') is null", &[]).await?.get(0) {
            return Ok(Self::default());
        }
        let query =
            "select id, due_at, cancelled, coalesce(cancelled_by < due_at, false) from shop.reminders";
        let rows = sql.query(query, &[]).await.context("read the scheduled events")?;
        let reminders = rows.iter().map(|row| {
            (
                row.get(0),
                Reminder { due_at: row.get(1), is_cancelled: row.get(2), is_cancelled_in_time: row.get(3) },
            )
        });
        Ok(Self(reminders.collect()))
    }

    pub(super) fn contains(&self, id: &str) -> bool {
        self.0.contains_key(id)
    }
}
