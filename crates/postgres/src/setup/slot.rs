//! `postrider slot`: lists, creates, drops and advances replication slots.

use std::time::Duration;

use postrider_relay::Lsn;
use serde::Deserialize;
use tokio_postgres::types::Type;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::sqlstate::Operation;
use crate::error::{Error, Reason};
use crate::preflight;
use crate::preflight::relay_row;
use crate::setup::init::ensure_slot;
use crate::source::wal::create_slot::SlotOptions;
use crate::source::wal::progress::Progress;
use crate::sql::position::lsn;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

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
/// [`Error::Stop`] if the schema or publication is missing.
pub async fn slot_create(
    admin: &Admin,
    target: &RelayTarget,
    options: SlotOptions,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<(), Error> {
    ensure_slot(admin, target, options, None, on_progress).await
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
    record_advance(admin, slot, &relay_row::advancing(admin, &position)).await?;
    let statement =
        format!("select end_lsn::text from pg_replication_slot_advance({}, {position})", literal(slot));
    let advanced = admin.0.client.query_typed_one(&statement, &[]);
    let advanced =
        admin.with_timeout("advance the slot", Operation::Replicate, ADVANCE_LIMIT, advanced).await;
    let recorded = record_advance(admin, slot, &relay_row::advanced(admin)).await;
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
