//! Reads a replication slot and checks that it has not passed an undelivered event.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio_postgres::Client;
use tokio_postgres::types::PgLsn;

use super::commits::{Commit, Commits};
use super::poller::polled_slots;
use super::truth::Truth;
use super::verdict::Violation;
use crate::delivery::Delivery;
use crate::eventually;

/// One row of `pg_replication_slots`, or the equivalent values from `postrider.poller`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slot {
    /// Everything before it is acknowledged.
    pub confirmed_flush_lsn: PgLsn,
    /// The oldest WAL it still needs.
    pub restart_lsn: Option<PgLsn>,
    /// The walsender that reads it. With polling, a hash of the lease holder while it may be running.
    pub active_pid: Option<i32>,
    /// `reserved`, `extended`, `unreserved` or `lost`.
    pub wal_status: Option<String>,
}

impl Slot {
    /// Reads the slot; `None` if there is none of that name.
    pub async fn read(sql: &Client, name: &str) -> Result<Option<Self>> {
        let query = if polled_slots(sql).await?.iter().any(|slot| slot == name) {
            "select '0/0'::pg_lsn + confirmed, null::pg_lsn,
                    case when lease_until > clock_timestamp() and (holder_pid is null
                        or holder_pid in (select pid from pg_stat_activity)) then hashtext(holder) end, null::text
               from postrider.poller where slot = $1"
        } else {
            "select confirmed_flush_lsn, restart_lsn, active_pid, wal_status
               from pg_replication_slots where slot_name = $1"
        };
        let row = sql.query_opt(query, &[&name]).await.with_context(|| format!("read slot {name}"))?;
        let Some(row) = row else { return Ok(None) };
        Ok(Some(Self {
            confirmed_flush_lsn: row
                .try_get(0)
                .with_context(|| format!("read the position of slot {name}"))?,
            restart_lsn: row.get(1),
            active_pid: row.get(2),
            wal_status: row.get(3),
        }))
    }

    /// The position that the slot reaches when everything committed so far is acknowledged.
    pub async fn end(sql: &Client, name: &str) -> Result<PgLsn> {
        let row = if polled_slots(sql).await?.iter().any(|slot| slot == name) {
            let query = "select '0/0'::pg_lsn + greatest(
                                confirmed, (select max(seq) + 1 from postrider.captured where slot = $1))
                           from postrider.poller where slot = $1";
            sql.query_one(query, &[&name]).await
        } else {
            // An idle relay is in no hurry to pass its own last write, unless another transaction follows it.
            sql.query_one("select pg_current_wal_flush_lsn(), pg_current_xact_id()::text", &[]).await
        };
        Ok(row.with_context(|| format!("read the end position for slot {name}"))?.get(0))
    }

    /// Waits until everything committed so far is acknowledged.
    pub async fn wait_caught_up(sql: &Client, name: &str, limit: Duration) -> Result<Self> {
        let end = Self::end(sql, name).await?;
        Self::wait(sql, name, &format!("at {end}"), limit, |slot| slot.confirmed_flush_lsn >= end).await
    }

    /// Waits until the slot satisfies `condition`, and returns it.
    pub async fn wait(
        sql: &Client,
        name: &str,
        what: &str,
        limit: Duration,
        condition: impl Fn(&Slot) -> bool,
    ) -> Result<Self> {
        eventually(&format!("slot {name} to be {what}"), limit, async || {
            Ok(Self::read(sql, name).await?.filter(&condition))
        })
        .await
    }

    /// Waits until the slot is inactive. After its client crashes, the position can still advance until then.
    pub async fn wait_free(sql: &Client, name: &str, limit: Duration) -> Result<Self> {
        Self::wait(sql, name, "free", limit, |slot| slot.active_pid.is_none()).await
    }

    /// Lists acknowledged events that are neither delivered nor quarantined ([`Truth::with`]). A crash would
    /// lose them.
    ///
    /// Read the slot before the deliveries and the quarantine, or concurrent progress causes false reports.
    pub fn passed_undelivered(
        &self,
        truth: &Truth,
        commits: &Commits,
        delivered: &[Delivery],
    ) -> Vec<Violation> {
        let passed: HashMap<u32, &Commit> = commits
            .iter()
            .filter(|commit| commit.commit_lsn < self.confirmed_flush_lsn)
            .map(|commit| (commit.xid, commit))
            .collect();
        let delivered: HashSet<&str> = delivered.iter().map(Delivery::message_id).collect();
        let mut found: Vec<_> = truth
            .awaited()
            .filter(|event| !delivered.contains(event.id.as_str()) && !truth.waiting.contains(&event.id))
            .filter_map(|event| {
                let commit = passed.get(&event.place?.xid)?;
                let what =
                    format!("undelivered, yet the slot has passed its commit at {}", commit.commit_lsn);
                Some(Violation::new(event, what))
            })
            .collect();
        found.sort();
        found
    }
}
