//! `postrider slot`: lists, creates, drops and advances replication slots, and deletes what a retired relay has left.

use std::time::Duration;

use postrider_relay::Lsn;
use serde::{Deserialize, Serialize};
use tokio_postgres::types::Type;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::text_parameters;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, Reason};
use crate::preflight::relay_row;
use crate::preflight::source_kind::Source;
use crate::source::backfill::{self, Backfill};
use crate::source::wal::create_slot::SlotOptions;
use crate::source::wal::progress::Progress;
use crate::sql::position::lsn;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;
use crate::{preflight, source};

/// A replication slot of any kind, in any database of the server.
#[derive(Clone, Debug, Deserialize)]
pub struct Slot {
    /// Its name.
    pub name: String,
    /// The output plugin; None for a physical slot.
    pub plugin: Option<String>,
    /// The database; None for a physical slot.
    pub database: Option<String>,
    /// The process that uses it.
    pub active_pid: Option<i32>,
    /// `reserved`, `extended`, `unreserved` or `lost`.
    pub wal_status: Option<String>,
    /// The oldest WAL it keeps.
    #[serde(deserialize_with = "lsn")]
    pub restart_lsn: Option<Lsn>,
    /// The position that its consumer has acknowledged.
    #[serde(deserialize_with = "lsn")]
    pub confirmed_flush_lsn: Option<Lsn>,
    /// Bytes of WAL that the server keeps for it.
    pub retained_bytes: Option<i64>,
    /// Bytes of WAL that its consumer has not acknowledged.
    pub lag_bytes: Option<i64>,
    /// Bytes of WAL until it may be lost; None where there is no limit.
    pub safe_bytes: Option<i64>,
    /// PostgreSQL 17: whether the slot is synchronized to standbys.
    pub failover: Option<bool>,
    /// Whether it belongs to a database other than the current one.
    pub elsewhere: bool,
    /// It has a row in `postrider.relay`.
    pub recorded: bool,
}

/// Where to advance a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdvanceTo {
    /// A WAL position.
    Lsn(Lsn),
    /// The end of the WAL.
    End,
}

/// Advancing a slot decodes all WAL up to the new position, which can take long.
const ADVANCE_LIMIT: Duration = Duration::from_secs(3600);

/// Describes all slots as one JSON array. $1 lists the recorded ones. A database name may not be valid in the current
/// database's encoding, so it is escaped if the two differ.
const SLOTS: &str = r"
select coalesce(jsonb_agg(to_jsonb(s) || jsonb_build_object('name', s.slot_name,
  'retained_bytes', case when not pg_is_in_recovery()
    then pg_wal_lsn_diff(pg_current_wal_lsn(), s.restart_lsn)::bigint end,
  'lag_bytes', case when not pg_is_in_recovery()
    then pg_wal_lsn_diff(pg_current_wal_lsn(), s.confirmed_flush_lsn)::bigint end,
  'safe_bytes', s.safe_wal_size, 'recorded', s.slot_name::text = any ($1),
  'database', case when (select count(distinct d.encoding) from pg_database d
      where d.datname in (s.database, current_database())) = 2
    then encode(replace(s.database::text, '\', '\\')::bytea, 'escape') else s.database::text end,
  'elsewhere', coalesce(s.database <> current_database(), false)) order by s.slot_name), '[]')::text as slots
from pg_replication_slots s";

/// Lists all slots of the server, sorted by name.
pub async fn slot_list(admin: &Admin) -> Result<Vec<Slot>, Error> {
    let what = "list the slots";
    let recorded = match recorded_slots(admin, what, Operation::Relay).await {
        Err(Error::Stop(problem)) if matches!(problem.reason, Reason::NoSchema | Reason::Rights) => {
            Vec::new()
        }
        recorded => recorded?,
    };
    let rows = admin
        .query_within(what, Operation::Relay, QUERY_TIMEOUT, SLOTS, &[(&recorded, Type::TEXT_ARRAY)])
        .await?;
    serde_json::from_str(rows[0].get("slots"))
        .map_err(|e| Error::outage("list the slots: read the server's answer", e))
}

/// Lists the names that have a row in `postrider.relay`.
pub(super) async fn recorded_slots(
    admin: &Admin,
    what: &str,
    operation: Operation,
) -> Result<Vec<String>, Error> {
    let rows = admin.query(what, operation, include_str!("slot/recorded.sql"), &[]).await?;
    Ok(rows.iter().map(|row| row.get("slot")).collect())
}

/// Creates and records the target's slot, or records an existing one if that is safe. Fails with
/// [`Error::Stop`] if the schema or publication is missing. Returns whether the slot is new.
pub async fn slot_create(
    admin: &Admin,
    target: &RelayTarget,
    options: SlotOptions,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<bool, Error> {
    ensure_slot(admin, target, options, None, on_progress).await
}

/// Creates and records the slot if necessary, then runs [`preflight::check`]. Returns whether the slot is new.
pub(super) async fn ensure_slot(
    admin: &Admin,
    target: &RelayTarget,
    options: SlotOptions,
    backfill: Option<&Backfill>,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<bool, Error> {
    preflight::require_source(admin, target.slot(), Source::Wal).await?;
    let inspection = preflight::inspect(admin, target).await?;
    // A promoted slot is left to the relay, which may be able to prove that it has no gap.
    let promoted = inspection.awaits_adoption(target);
    let result = if promoted { Ok(()) } else { inspection.check(target) };
    let (must_create, must_record) = match result {
        Ok(()) => (false, false),
        Err(problem) if problem.reason == Reason::SlotUnrecorded => (false, true),
        Err(problem) if problem.reason == Reason::NoSlot => (true, true),
        Err(problem) => return Err(problem.into()),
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
    if !promoted {
        preflight::check(admin, target, None).await?;
    }
    if must_create {
        source::note_creation(admin, target.slot()).await?;
    }
    Ok(must_create)
}

/// The name of the step that records the slot.
pub(super) fn record_of(target: &RelayTarget) -> String {
    format!("record of the slot {} in postrider.relay", target.slot())
}

/// Drops a slot, discarding its undelivered events. Returns false if it does not exist. Its row in
/// `postrider.relay` is kept, so that a manually created replacement is detected.
pub async fn slot_drop(admin: &Admin, slot: &str) -> Result<bool, Error> {
    let statement = "select pg_drop_replication_slot(slot_name)
                     from pg_replication_slots where slot_name = $1::text";
    match admin.execute("drop the slot", Operation::Replicate, statement, slot).await {
        Ok(dropped) => Ok(dropped > 0),
        Err(e) => Err(with_holder_pid(admin, e, slot).await),
    }
}

/// Deletes the record of a slot that no longer exists, so that `prune` stops keeping rows for it. Returns
/// false if there is no such record.
pub async fn slot_forget(admin: &Admin, slot: &str) -> Result<bool, Error> {
    admin.exists("forget the slot", Operation::Relay, include_str!("slot/forget.sql"), &[slot]).await
}

/// Advances a slot, skipping the events in between. Returns its new position.
pub async fn slot_advance(admin: &Admin, slot: &str, to: AdvanceTo) -> Result<Lsn, Error> {
    // The target is limited to the end of the WAL here, so that the recorded position and the slot use the same
    // value.
    let end = preflight::position(admin, "pg_current_wal_insert_lsn()").await?.unwrap_or_default();
    let position = match to {
        AdvanceTo::Lsn(lsn) => lsn.min(end),
        AdvanceTo::End => end,
    };
    let position = format!("'{position}'::pg_lsn");
    record_advance(admin, slot, &relay_row::advancing(&position)).await?;
    let statement =
        format!("select end_lsn::text from pg_replication_slot_advance({}, {position})", literal(slot));
    let advanced = admin.0.client.query_typed_one(&statement, &[]);
    let advanced =
        admin.with_timeout("advance the slot", Operation::Replicate, ADVANCE_LIMIT, advanced).await;
    let recorded = record_advance(admin, slot, &relay_row::advanced()).await;
    let row = match advanced {
        Ok(row) => row,
        Err(e) => return Err(with_holder_pid(admin, e, slot).await),
    };
    recorded?;
    row.get::<_, &str>(0).parse().map_err(|e| Error::outage("advance the slot", e))
}

async fn record_advance(admin: &Admin, slot: &str, statement: &str) -> Result<(), Error> {
    match admin.query("record the advance", Operation::Relay, statement, &[slot]).await {
        Err(Error::Stop(problem)) if problem.reason == Reason::NoSchema => Ok(()),
        rows => rows?.first().map_or(Ok(()), |row| Err(Error::Standby { pid: row.get(0) })),
    }
}

/// Adds the pid that holds the slot to an [`Error::Standby`].
async fn with_holder_pid(admin: &Admin, error: Error, slot: &str) -> Error {
    let Error::Standby { pid: None } = error else { return error };
    let statement = "select active_pid from pg_replication_slots where slot_name = $1::text";
    let rows = admin.query("find the slot's holder", Operation::Replicate, statement, &[slot]).await;
    Error::Standby { pid: rows.ok().and_then(|rows| rows.first()?.get(0)) }
}

/// Counting or deleting the events of a relay may have to read the whole quarantine table.
const SCAN_TIMEOUT: Duration = Duration::from_secs(120);

/// The numbers of events that a relay has stored and not sent, for `slot drop` and `slot forget`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct UnsentEvents {
    /// The number of events that have failed.
    pub quarantined: u64,
    /// The number of spilled events.
    pub waiting: u64,
    /// The number of scheduled events.
    pub scheduled: u64,
}

impl UnsentEvents {
    /// Counts the events of a slot.
    pub async fn count(admin: &Admin, slot: &str) -> Result<Self, Error> {
        Self::query(admin, slot, include_str!("slot/count_events.sql")).await
    }

    /// Deletes the quarantine rows of a relay that has neither a record nor a slot, and counts the unsent ones. The rows of
    /// discarded and cancelled events only lose their messages, because a new relay of that name must not send them.
    pub async fn delete(admin: &Admin, slot: &str) -> Result<Self, Error> {
        Self::query(admin, slot, include_str!("slot/delete_events.sql")).await
    }

    async fn query(admin: &Admin, slot: &str, statement: &str) -> Result<Self, Error> {
        if !preflight::has_own_table(admin, "quarantine").await? {
            return Ok(Self::default());
        }
        let (what, slot) = ("look for the relay's stored events", [slot]);
        let found = admin
            .query_within(what, Operation::Relay, SCAN_TIMEOUT, statement, &text_parameters(&slot))
            .await?;
        let count = |column| found[0].get::<_, i64>(column).cast_unsigned();
        Ok(Self {
            quarantined: count("quarantined"),
            waiting: count("waiting"),
            scheduled: count("scheduled"),
        })
    }
}
