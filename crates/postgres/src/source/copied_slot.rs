//! Checks where decoding of a promoted server's slot becomes consistent.
//!
//! Decoding starts at the slot's `restart_lsn`, usually with a snapshot that the server has saved in `pg_logical/snapshots`.
//! Patroni copies a slot without those files. The server then builds a new snapshot from the WAL, and silently skips every
//! transaction that commits before that is complete. No view shows this, so we peek at the slot and read the server's notices.

use std::time::Duration;

use postrider_relay::Lsn;
use tokio::time::{sleep, timeout};

use crate::connect::admin::Admin;
use crate::connect::replication::ReplicationConnection;
use crate::connect::sqlstate;
use crate::connect::wire::{WireError, notice_field};
use crate::error::Error;
use crate::preflight::inspect::Inspection;
use crate::preflight::require_direct_connection;
use crate::sql::quote::{double_quoted, literal};
use crate::sql::target::RelayTarget;

const WHAT: &str = "check where the promoted server's slot starts decoding";
/// Building a snapshot waits for open transactions, and may read all the WAL that the slot retains.
const TIMEOUT: Duration = Duration::from_secs(3600);
/// Each peek at an incomplete snapshot makes the server log its running transactions. This gives it time to flush that record.
const PEEK_PAUSE: Duration = Duration::from_millis(250);
/// How long one peek waits for an open transaction. It holds the slot meanwhile, even if its client has exited.
const LOCK_TIMEOUT: &str = "3s";
const LOCK_NOT_AVAILABLE: &str = "55P03";
/// The SQLSTATE classes of transient errors.
const TRANSIENT_CLASSES: [&str; 5] = ["08", "40", "53", "55", "57"];

/// The state of the decoder's snapshot at the end of a peek.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Snapshot {
    /// The server has sent no notice about the snapshot, or decoding has failed.
    Unknown,
    /// Transactions that commit at this point are skipped.
    Incomplete,
    /// It was loaded from another slot's file on the way, so transactions that were open then lack their earlier changes.
    LoadedLate,
    Consistent,
}

impl Snapshot {
    /// Returns the state after a notice. Its text may be translated, but only the details of a wait contain numbers.
    fn after(self, notice: &[u8]) -> Self {
        let is_wait = notice_field(notice, b'D').iter().any(u8::is_ascii_digit);
        match notice_field(notice, b'R') {
            b"SnapBuildFindSnapshot" if is_wait => Self::Incomplete,
            b"SnapBuildRestore" if self == Self::Incomplete => Self::LoadedLate,
            b"SnapBuildFindSnapshot" | b"SnapBuildRestore" => Self::Consistent,
            _ => self,
        }
    }
}

/// Waits until the slot of a promoted server decodes new transactions, so that a gap or a backfill that follows covers all
/// that it skips. Returns whether it may skip a transaction after `delivered`, which defaults to the slot's position.
pub async fn wait_for_decoding(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
    delivered: Option<Lsn>,
) -> Result<bool, Error> {
    let Some(delivered) = delivered.or(inspection.slot_position()).filter(|_| inspection.is_promoted())
    else {
        return Ok(false);
    };
    require_direct_connection(admin).await?;
    let check = async {
        // The snapshot is usually consistent at the first WAL record, so the remaining WAL need not be decoded here.
        if peek(admin, target, "restart_lsn + 1").await? == Snapshot::Consistent {
            return Ok(false);
        }
        // The first record that causes a notice can start exactly at `delivered`.
        let snapshot = peek(admin, target, &format!("'{delivered}'::pg_lsn + 1")).await?;
        if matches!(snapshot, Snapshot::Consistent | Snapshot::Unknown) {
            return Ok(false);
        }
        tracing::info!(
            "the slot was copied without its snapshot: waiting until the server has built another, which requires open \
             transactions to end (see pg_stat_activity and pg_prepared_xacts)"
        );
        while peek(admin, target, "null").await? == Snapshot::Incomplete {
            sleep(PEEK_PAUSE).await;
        }
        Ok(true)
    };
    let result = timeout(TIMEOUT, check).await.map_err(|_| Error::outage(WHAT, "no answer in time"))?;
    result.map_err(|error: WireError| sqlstate::replication(WHAT, &error, &admin.0.server))
}

/// Decodes up to the SQL expression `end` or the first change, without moving the slot.
async fn peek(admin: &Admin, target: &RelayTarget, end: &str) -> Result<Snapshot, WireError> {
    // PostgreSQL keeps a slot that it has synchronized itself only if that has a consistent snapshot. A peek at any other
    // failover slot would wait for `synchronized_standby_slots`, which often names a missing slot after a promotion.
    let statement = format!(
        "set client_min_messages = debug1; set lock_timeout = '{LOCK_TIMEOUT}';
         select (select count(*) from pg_logical_slot_peek_binary_changes(slot_name, {end}, 1,
           'proto_version', '1', 'publication_names', {}))
         from pg_replication_slots s where slot_name = {} and (to_jsonb(s) ->> 'synced' = 'true'
           or to_jsonb(s) ->> 'failover' = 'true' and current_setting('synchronized_standby_slots', true) <> '') is not true",
        literal(&double_quoted(target.publication())),
        literal(target.slot())
    );
    let login = timeout(admin.0.server.connect_timeout, ReplicationConnection::open(admin)).await;
    let connection = login.map_err(|_| WireError::connection("no answer in time"))??;
    let mut snapshot = Snapshot::Unknown;
    match connection.read_notices(&statement, |notice| snapshot = snapshot.after(notice)).await {
        // The result is known. Only returning the changes has failed, for example because of `temp_file_limit`.
        Err(WireError::Server { .. }) if matches!(snapshot, Snapshot::Consistent | Snapshot::LoadedLate) => {
            Ok(snapshot)
        }
        Err(WireError::Server { code, .. })
            if code == LOCK_NOT_AVAILABLE && snapshot == Snapshot::Incomplete =>
        {
            Ok(snapshot)
        }
        // A permanent error, such as missing WAL, usually also occurs when streaming starts, and is diagnosed there.
        Err(WireError::Server { code, message })
            if !TRANSIENT_CLASSES.iter().any(|class| code.starts_with(class)) =>
        {
            tracing::warn!("failed to {WHAT}: {message} (SQLSTATE {code})");
            Ok(Snapshot::Unknown)
        }
        result => result.map(|()| snapshot),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notices_decide_in_any_language() {
        let waits = "Mstart 0/1A\0Dwartet auf 1 vor 733\0RSnapBuildFindSnapshot\0\0";
        let built = "Mfertig 0/2B\0Dkeine mehr\0RSnapBuildFindSnapshot\0\0";
        let loaded = "Mfertig 0/2B\0Dgespeichert\0RSnapBuildRestore\0\0";
        let other = "Mbeginnt\0Dnach 0/1A\0RCreateDecodingContext\0\0";
        for (notices, expected) in [
            (&[other][..], Snapshot::Unknown),
            (&[other, loaded], Snapshot::Consistent),
            (&[built, other], Snapshot::Consistent),
            (&[waits, waits], Snapshot::Incomplete),
            (&[waits, waits, built], Snapshot::Consistent),
            (&[waits, loaded], Snapshot::LoadedLate),
        ] {
            let state =
                notices.iter().fold(Snapshot::Unknown, |state, notice| state.after(notice.as_bytes()));
            assert_eq!(state, expected, "{notices:?}");
        }
    }
}
