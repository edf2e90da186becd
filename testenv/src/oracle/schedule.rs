//! Checks that the events of [`crate::writer::Reminders`] are neither early nor lost, and that a cancellation
//! before the due time wins. PostgreSQL and the consumer share this machine's clock.

use std::collections::HashMap;
use std::time::SystemTime;

use anyhow::{Context as _, Result};
use tokio_postgres::Client;

use super::verdict::{Verdict, Violation};
use crate::delivery::Delivery;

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

    /// Adds the violations of one delivery of a scheduled event to `verdict`.
    pub(super) fn check(&self, delivery: &Delivery, is_forbidden_copy: bool, verdict: &mut Verdict) {
        let id = delivery.message_id();
        let reminder = self.0[id];
        if delivery.arrived_at < reminder.due_at {
            verdict.out_of_order.push(violation(id, "delivered before its due time"));
        }
        if reminder.is_cancelled_in_time {
            verdict.ghosts.push(violation(id, "delivered though it was cancelled before its due time"));
        }
        if is_forbidden_copy {
            verdict.forbidden.push(violation(id, "delivered again though nothing had failed"));
        }
    }

    /// The events that were not cancelled and are not accounted for.
    pub(super) fn lost(&self, is_accounted_for: impl Fn(&str) -> bool) -> impl Iterator<Item = Violation> {
        let lost =
            self.0.iter().filter(move |(id, reminder)| !reminder.is_cancelled && !is_accounted_for(id));
        lost.map(|(id, _)| violation(id, "not cancelled, never delivered"))
    }
}

fn violation(id: &str, what: &str) -> Violation {
    Violation { event: "a scheduled event".to_owned(), what: what.to_owned(), message_id: id.to_owned() }
}
