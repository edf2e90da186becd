//! Decisions where the relay or the schema is older than release 0.4, or the role lacks the new functions.
//!
//! A command then submits a request for the relay to execute, and the relay's position is the only sign of its progress.

use std::time::{Duration, Instant, SystemTime};

use postrider_relay::Lsn;
use tokio::time::sleep;
use tokio_postgres::types::Type;

use super::quarantine_view::SCAN_TIMEOUT;
use super::replay::control::has_active_relay;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight;
use crate::preflight::schema_level::SchemaLevel;
use crate::preflight::source_kind::Source;
use crate::prune::delivered::WRITE_WAL;
use crate::sql::decisions_seen::DecisionsSeen;
use crate::sql::target::RelayTarget;

const WHAT: &str = "follow the decision";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A relay records its session with its first task. One that has not done so after this time counts as an older release.
const SESSION_START: Duration = Duration::from_secs(3);

/// Takes the place of a call of `postrider.decide`.
pub(super) const SUBMIT: &str = include_str!("compat/submit.sql");

/// The schema of release 0.2 can only cancel an id, for all relays and replays. This CTE does so for the rows in `chosen`,
/// if that affects nothing else.
pub(super) const CANCEL_BY_ID: &str = ",
cancelled as (
  insert into postrider.cancellation (outbox_id) select outbox_id from chosen
  where (select count(*) from postrider.relay) = 1 and (select count(*) from chosen) = (
    select count(*) from postrider.quarantine where state = 'scheduled' and outbox_id in (select outbox_id from chosen))
  returning 1)";

/// Whether this role can call a function of release 0.4. It is missing before `init`, and the privilege before
/// `init --roles`.
pub(super) async fn may_call(admin: &Admin, function: &str) -> Result<bool, Error> {
    let statement = "select from pg_proc
        where proname = $1 and pronamespace = to_regnamespace('postrider') and has_function_privilege(oid, 'execute')";
    Ok(SchemaLevel::read(admin).await? >= SchemaLevel::DECISIONS
        && admin.exists("check the schema", Operation::Operate, statement, &[function]).await?)
}

/// Whether a decision would take effect when it commits. Otherwise the relay has to read and execute a request. This waits
/// for a relay that is just starting.
pub(super) async fn is_applied_at_commit(admin: &Admin, slot: &str) -> Result<bool, Error> {
    if !may_call(admin, "decide").await? {
        return Ok(false);
    }
    let (deadline, statement) = (Instant::now() + SESSION_START, include_str!("compat/can_decide.sql"));
    loop {
        let rows = admin.query("check the relay's version", Operation::Operate, statement, &[slot]).await?;
        let (active, seen): (Option<&str>, _) =
            (rows[0].get("session"), DecisionsSeen::parse(rows[0].get("seen")));
        let is_applied = active.is_none() || active == seen.as_ref().map(|seen| &*seen.session);
        if is_applied || seen.is_none() || Instant::now() >= deadline {
            return Ok(is_applied);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// A request that the relay has to execute.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unapplied {
    source: Source,
    /// A position after the request's commit.
    end: Lsn,
}

impl Unapplied {
    /// Call this after the commit.
    pub(super) async fn new(admin: &Admin, source: Source, slot: &str) -> Result<Self, Error> {
        Ok(Self { source, end: preflight::end_of(admin, source, slot).await? })
    }

    pub(super) async fn is_executed(self, admin: &Admin, slot: &str) -> Result<bool, Error> {
        Ok(preflight::position(admin, &self.source.confirmed_sql(slot)).await? >= Some(self.end))
    }
}

/// The active relays for which the transaction that began `at` has submitted a discard.
pub(super) async fn addressed_relays(
    admin: &Admin,
    target: &RelayTarget,
    at: SystemTime,
) -> Result<Vec<String>, Error> {
    let statement = "select distinct argument ->> 'slot' as slot from postrider.command where requested_at = $1 and verb = 'discard'";
    let rows = admin
        .query_within(WHAT, Operation::Operate, SCAN_TIMEOUT, statement, &[(&at, Type::TIMESTAMPTZ)])
        .await?;
    let mut active = Vec::new();
    for slot in rows.iter().filter_map(|row| row.get::<_, Option<String>>("slot")) {
        if let Ok(relay) = target.with_slot(&slot)
            && has_active_relay(admin, &relay).await?
        {
            active.push(slot);
        }
    }
    Ok(active)
}

/// Some relays, each with a position after all events and requests that had been committed for it.
pub(super) struct Backlogs(Vec<(String, Lsn)>);

impl Backlogs {
    pub(super) async fn read(admin: &Admin, slots: Vec<String>) -> Result<Self, Error> {
        let mut ends = Vec::new();
        for slot in slots {
            let end = preflight::source_end(admin, &slot).await?;
            ends.push((slot, end));
        }
        if !ends.is_empty() {
            admin.query(WHAT, Operation::Operate, WRITE_WAL, &[]).await?;
        }
        Ok(Self(ends))
    }

    /// Returns the relays that have not passed their position.
    pub(super) async fn behind(&self, admin: &Admin) -> Result<Vec<String>, Error> {
        let mut behind = Vec::new();
        for (slot, end) in &self.0 {
            if !has_passed(admin, slot, *end).await? {
                behind.push(slot.clone());
            }
        }
        Ok(behind)
    }
}

/// Waits until these relays have delivered or stored all committed events. Returns those that have not after `limit`.
pub async fn wait_for_backlogs(
    admin: &Admin,
    slots: Vec<String>,
    limit: Duration,
) -> Result<Vec<String>, Error> {
    let (deadline, backlogs) = (Instant::now() + limit, Backlogs::read(admin, slots).await?);
    loop {
        let behind = backlogs.behind(admin).await?;
        if behind.is_empty() || Instant::now() >= deadline {
            return Ok(behind);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether the relay has no unfinished backfill, and no event left to read before this position. A missing or invalidated
/// slot has none, because its replacement starts later.
async fn has_passed(admin: &Admin, slot: &str, end: Lsn) -> Result<bool, Error> {
    let source = preflight::source_for(admin, Operation::Operate, slot).await?;
    let statement = format!(
        "select from postrider.relay r
         where r.slot = $1 and (r.existing_sent < r.existing_rows) is not true and ({} >= '{end}' or {} and not exists (
           select from pg_replication_slots
           where slot_name = $1 and database = current_database() and wal_status is distinct from 'lost'))",
        source.confirmed_sql(slot),
        source == Source::Wal
    );
    admin.exists(WHAT, Operation::Operate, &statement, &[slot]).await
}
