//! Begins the transaction of a task, and refuses it unless this relay still has the slot or the lease.

use std::sync::Mutex;
use std::time::Duration;

use postrider_relay::Lsn;
use postrider_relay::quarantine::task::Task;
use tokio_postgres::SimpleQueryMessage;

use super::{Quarantine, Transaction, waiting};
use crate::connect::admin::Session;
use crate::connect::sqlstate::{self, Operation};
use crate::error::Error;
use crate::preflight::source_kind::Source;
use crate::sql::decisions_seen::DecisionsSeen;
use crate::sql::quote::literal;

/// The lock timeout. It exceeds [`super::IDLE_TIMEOUT`], so that a frozen holder is terminated first.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

impl Quarantine {
    /// Begins a transaction, takes the lock and checks who holds the slot, in one round trip.
    pub(super) async fn begin(
        &self,
        what: &'static str,
        limit: Duration,
        idle: Duration,
        task: &Task,
    ) -> Result<Transaction<'_>, Error> {
        let Session { client, server, .. } = &*self.admin.0;
        client.note_begin();
        let answer = client.raw.simple_query(&self.begin_statements(limit, idle, task)).await;
        let answer = answer.map_err(|e| sqlstate::sql(what, Operation::Relay, &e, server))?;
        let found = Found::parse(&answer);
        let is_ours = found.is_recorded && found.holder == self.walsender_pid;
        let Some(confirmed) = found.confirmed.filter(|_| is_ours) else {
            self.admin.end(what, "rollback").await?;
            return Err(self.refusal(what, &found));
        };
        Ok(Transaction {
            owner: self,
            client,
            server,
            source: if self.lease.is_some() { Source::Polling } else { Source::Wal },
            slot: &self.slot,
            what,
            confirmed,
            is_unlogged: found.is_unlogged,
            last_decision: found.last_decision,
            seen_decision: found.seen_decision,
            change: Mutex::default(),
            row_by_row: false,
        })
    }

    /// [`Found::parse`] recognizes each result by the name of its first column.
    fn begin_statements(&self, limit: Duration, idle: Duration, task: &Task) -> String {
        let (slot, limit_ms) = (literal(&self.slot), limit.as_millis());
        let synchronous = if is_durable(task) { "on" } else { "off" };
        let plans = if needs_index_scans(task) { waiting::INDEX_SCANS_ONLY } else { "" };
        let (lock_ms, idle_ms) = (LOCK_TIMEOUT.min(limit).as_millis(), idle.as_millis());
        let holder_and_position = match self.lease {
            Some(holder) => format!(
                "null as pid, '0/0'::pg_lsn + confirmed from postrider.poller p
                 where slot = {slot} and postrider.has_lease(p, '{holder}')"
            ),
            None => format!(
                "active_pid as pid, confirmed_flush_lsn from pg_replication_slots where slot_name = {slot}"
            ),
        };
        let start = self.admin.0.client.begin_sql();
        let row = format!("slot = {slot} and (source = 'polling') = {}", self.lease.is_some());
        let needs_lock =
            if self.is_session_recorded { waiting::needs_lock(task, &slot) } else { "true".to_owned() };
        // Server-side timeouts end an abandoned or frozen transaction, whose lock would block the next relay.
        format!(
            "{start};
             set local synchronous_commit = {synchronous};
             set local statement_timeout = {limit_ms};
             set local lock_timeout = {lock_ms};
             set local idle_in_transaction_session_timeout = {idle_ms};
             select 1 from postrider.relay r where {row} and ({needs_lock}) for update;
             select slot, last_decision as last, decisions_seen as seen from postrider.relay where {row};
             select {holder_and_position};
             select exists (select from pg_class
               where oid = to_regclass('postrider.quarantine') and relpersistence <> 'p') as is_unlogged;
             {plans}"
        )
    }

    /// Explains why this relay may not run a task.
    fn refusal(&self, what: &str, found: &Found) -> Error {
        if self.lease.is_some() {
            Error::session_over(format!("{what}: this relay no longer has the lease"))
        } else if found.holder == self.walsender_pid && !found.is_recorded {
            Error::outage(what, format!("the slot {} is not recorded in postrider.relay", self.slot))
        } else {
            let held = found.holder.map_or("free".to_owned(), |pid| format!("held by pid {pid}"));
            Error::session_over(format!("{what}: the slot is {held}"))
        }
    }
}

/// The results of [`Quarantine::begin_statements`].
#[derive(Default)]
struct Found {
    /// Whether `postrider.relay` has a row for this relay and its source.
    is_recorded: bool,
    last_decision: i64,
    seen_decision: i64,
    /// The walsender that has the slot. Polling has none.
    holder: Option<i32>,
    /// The acknowledged position, unless the slot is missing or the lease is lost.
    confirmed: Option<Lsn>,
    is_unlogged: bool,
}

impl Found {
    fn parse(answer: &[SimpleQueryMessage]) -> Self {
        let mut found = Self::default();
        for message in answer {
            let SimpleQueryMessage::Row(row) = message else { continue };
            match row.columns()[0].name() {
                "slot" => {
                    found.is_recorded = true;
                    found.last_decision = row.get("last").and_then(|id| id.parse().ok()).unwrap_or_default();
                    found.seen_decision = DecisionsSeen::parse(row.get("seen")).map_or(0, |seen| seen.last);
                }
                "pid" => {
                    found.holder = row.get(0).and_then(|pid| pid.parse().ok());
                    found.confirmed = row.get(1).and_then(|lsn| lsn.parse().ok());
                }
                "is_unlogged" => found.is_unlogged = row.get(0) == Some("t"),
                _ => {}
            }
        }
        found
    }
}

/// Whether the task's statements rely on [`waiting::INDEX_SCANS_ONLY`].
fn needs_index_scans(task: &Task) -> bool {
    matches!(
        task,
        Task::Read { .. }
            | Task::ReadDue { .. }
            | Task::Finish { .. }
            | Task::Survey(_)
            | Task::Delivered(_)
            | Task::Refresh(_)
    )
}

/// Whether the commit waits for the disk and synchronous standbys. Losing a task on waiting rows only repeats their
/// delivery, and reading a retry batch changes nothing. The other tasks must wait, even the read-only ones, because
/// the slot is acknowledged on the basis of the rows they see.
fn is_durable(task: &Task) -> bool {
    !matches!(
        task,
        Task::Page { .. }
            | Task::Read { .. }
            | Task::ReadDue { .. }
            | Task::Finish { .. }
            | Task::Survey(_)
            | Task::Recount { .. }
    )
}
