//! A slot that is blocked, because the server cannot send the next transaction or cannot decode the next WAL.
//!
//! The slot is inactive during that time, so the relay holds an advisory lock. The lock keeps other relays from reading
//! and publishing the same events again, and lets `doctor` report how far to advance the slot.
//!
//! WAL cannot be decoded if it was written while the publication did not exist. PostgreSQL 18 skips such WAL by itself,
//! while older versions fail on it forever. They do not report where it ends, so the position is found by binary search
//! on temporary copies of the slot.

use std::time::Duration;

use postrider_relay::Lsn;

use crate::connect::admin::Admin;
use crate::connect::server_timeouts::LIMIT_IDLE_SESSION;
use crate::connect::sqlstate::{self, Operation};
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight;
use crate::preflight::coverage::slot_gap::SlotGap;
use crate::preflight::inspect::Inspection;
use crate::sql::quote::{double_quoted, literal};
use crate::sql::target::RelayTarget;

/// The first key of the advisory lock. The second is a hash of the slot name.
const KEY: i32 = 1_886_548_836;

/// Prefixes of the lock holder's `application_name`, which every role can read. The target position follows.
/// Other releases parse these texts, so they must not change.
const SETTLING: &str = "postrider settles what is before";
const SETTLED: &str = "postrider waits before";

/// Each probe for undecodable WAL reads from the slot's `restart_lsn`.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The state of the relay that holds the lock.
#[derive(Clone, Copy, Debug)]
pub struct UnsendableLock {
    /// The pid of its backend.
    pub pid: i32,
    /// Whether all earlier events are delivered or quarantined, so that the slot may be advanced.
    pub is_settled: bool,
    /// The position to advance the slot to, if known.
    pub past: Option<Lsn>,
}

/// Takes or refreshes the lock and publishes its state (see [`UnsendableLock`]). Fails with
/// [`Error::Standby`] if another relay holds it.
pub async fn lock_slot(admin: &Admin, slot: &str, past: Option<Lsn>, is_settled: bool) -> Result<(), Error> {
    let past = past.map_or("?".to_owned(), |past| past.to_string());
    let state = if is_settled { SETTLED } else { SETTLING };
    admin.start_heartbeat();
    let statement = format!(
        "select case when pg_try_advisory_lock({KEY}, hashtext($1)) then
           set_config('application_name', '{state} {past}', false) || {LIMIT_IDLE_SESSION} end"
    );
    let rows = admin.query("lock the blocked slot", Operation::Replicate, &statement, &[slot]).await?;
    match rows.first().and_then(|row| row.get::<_, Option<&str>>(0)) {
        Some(_) => Ok(()),
        None => Err(Error::Standby { pid: unsendable_lock(admin, slot).await?.map(|waiting| waiting.pid) }),
    }
}

/// Releases the lock.
pub async fn unlock_slot(admin: &Admin) -> Result<(), Error> {
    admin.batch("unlock the slot", Operation::Replicate, "select pg_advisory_unlock_all()").await
}

/// Returns the current holder of the lock, if any.
pub async fn unsendable_lock(admin: &Admin, slot: &str) -> Result<Option<UnsendableLock>, Error> {
    let statement = format!(
        "select l.pid, coalesce(a.application_name, '')
         from pg_locks l left join pg_stat_activity a on a.pid = l.pid
         where l.locktype = 'advisory' and l.granted and l.classid = {KEY} and l.objsubid = 2
           and l.objid = (hashtext($1)::bigint & 4294967295)::oid
           and l.database = (select oid from pg_database where datname = current_database())"
    );
    let rows = admin.query("check for a blocked relay", Operation::Replicate, &statement, &[slot]).await?;
    Ok(rows.first().map(|row| {
        let name: &str = row.get(1);
        let past = name.rsplit(' ').next().and_then(|text| text.parse().ok());
        UnsendableLock { pid: row.get(0), is_settled: name.starts_with(SETTLED), past }
    }))
}

/// Fails if a relay is blocked on this slot. Used by `doctor`.
pub async fn check_not_blocked(admin: &Admin, slot: &str, inspection: &Inspection) -> Result<(), Error> {
    let Some(UnsendableLock { pid, is_settled, past }) = unsendable_lock(admin, slot).await? else {
        return Ok(());
    };
    let position = inspection.slot_position();
    if past.is_some() && position >= past {
        // The slot has been advanced, and the relay is about to resume.
        return Ok(());
    }
    let what = format!(
        "the server cannot send the next transaction of the slot {slot}: the relay waits (pid {pid})"
    );
    let (why, cure) = if is_settled {
        (sqlstate::UNSENDABLE, past.map(advance_command).into_iter().collect())
    } else {
        ("it is still delivering earlier events; run doctor again afterwards to see the fix", Vec::new())
    };
    Err(FatalProblem::new(Reason::Unsendable, what, why).fixes(cure).into())
}

/// The command that skips the unsendable transaction.
pub(crate) fn advance_command(past: Lsn) -> String {
    format!("postrider slot advance --to {past} --yes")
}

/// Finds the first position from which the inactive slot can be decoded again, and records the transactions
/// before it as a gap. The caller then advances the slot. Needs one free replication slot.
pub async fn end_of_undecodable_wal(admin: &Admin, target: &RelayTarget) -> Result<Lsn, Error> {
    let inspection = preflight::inspect(admin, target).await?;
    inspection.check(target)?;
    let end = inspection.wal_lsn;
    let Lsn(mut low) = inspection.slot_position().unwrap_or(end);
    let Lsn(mut high) = end;
    while low < high {
        let middle = low.midpoint(high);
        if decodes(admin, target, Lsn(middle), end).await? {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    let position = Lsn(low);
    SlotGap::Unpublished { until: position }.record(admin, target.slot()).await?;
    Ok(position)
}

async fn decodes(admin: &Admin, target: &RelayTarget, from: Lsn, to: Lsn) -> Result<bool, Error> {
    let (slot, publication) = (literal(target.slot()), literal(&double_quoted(target.publication())));
    let copy = "'postrider_probe_' || pg_backend_pid()";
    let probe = format!(
        "select pg_copy_logical_replication_slot({slot}, {copy}, true);
         select pg_replication_slot_advance({copy}, '{from}');
         select count(*) from pg_logical_slot_peek_binary_changes({copy}, '{to}', 10000,
           'proto_version', '1', 'publication_names', {publication});
         select pg_drop_replication_slot({copy})"
    );
    let decodes = async {
        match admin.0.client.batch_execute(&probe).await {
            // The server drops the temporary copy after an error.
            Err(error) if error.code().is_some_and(|code| code.code() == "42704") => Ok(false),
            result => result.map(|()| true),
        }
    };
    let what = "skip the WAL that was written without the publication";
    admin.with_timeout(what, Operation::Replicate, PROBE_TIMEOUT, decodes).await
}
