//! Decodes the start of a slot without moving it, and reports whether the decoder had a snapshot.
//!
//! Decoding starts at the slot's `restart_lsn`, usually with a snapshot that the server has saved in `pg_logical/snapshots`.
//! Without that file the server builds a new snapshot from the WAL, and silently skips every transaction that commits before
//! it is complete. No view shows this, so we read the server's notices.

use std::time::Duration;

use postrider_relay::Lsn;
use tokio::time::timeout;

use crate::connect::admin::Admin;
use crate::connect::replication::ReplicationConnection;
use crate::connect::wire::{WireError, notice_field};
use crate::preflight::inspect::Inspection;
use crate::sql::quote::{double_quoted, literal};
use crate::sql::target::RelayTarget;

/// How long the decoder waits for an open transaction. It holds the slot meanwhile, even if its client has exited.
const LOCK_TIMEOUT: &str = "1s";
const LOCK_NOT_AVAILABLE: &str = "55P03";
/// The time for the server to report that it has cancelled a peek.
const CANCEL_GRACE: Duration = Duration::from_secs(2);

/// The name of a temporary slot, as an SQL expression. The server drops the slot when its session ends.
const PROBE_SLOT: &str = "'postrider_probe_' || pg_backend_pid()";

/// Where a peek ends at the latest.
#[derive(Clone, Copy)]
pub(super) enum Until {
    FirstRecord,
    /// After the record that starts at this position, or the first change.
    Record(Lsn),
    /// After this many changes, or at the end of the WAL.
    Changes(u32),
}

/// The result of a peek.
pub(super) struct Peek {
    pub(super) snapshot: Snapshot,
    /// Why the peek has ended early. [`Self::snapshot`] is still valid up to that point.
    pub(super) error: Option<WireError>,
}

/// The state of the decoder's snapshot at the end of a peek.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Snapshot {
    /// The server has sent no notice about the snapshot.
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

impl Peek {
    /// Whether the snapshot is incomplete at the end that was requested. That is also certain if the decoder has had to
    /// wait for a transaction, which is then still open.
    pub(super) fn ends_incomplete(&self) -> bool {
        self.snapshot == Snapshot::Incomplete
            && (self.error.is_none() || self.sqlstate() == Some(LOCK_NOT_AVAILABLE))
    }

    pub(super) fn sqlstate(&self) -> Option<&str> {
        let Some(WireError::Server { code, .. }) = &self.error else { return None };
        Some(code)
    }
}

/// Decodes the inspected slot for at most `limit`. It is free again when this returns, unless the connection has failed.
pub(super) async fn peek(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
    until: Until,
    limit: Duration,
) -> Peek {
    let (end, changes) = match until {
        // The server compares the position only after it has read a record.
        Until::FirstRecord => ("'0/1'".to_owned(), 1),
        Until::Record(start) => (format!("'{start}'::pg_lsn + 1"), 1),
        Until::Changes(changes) => ("null".to_owned(), changes),
    };
    let mut slot = literal(target.slot());
    // A peek at a failover slot waits for `synchronized_standby_slots`, which often names a missing slot after a promotion.
    // A copy is not a failover slot.
    if inspection.slot.as_ref().is_some_and(|slot| slot.failover == Some(true))
        && inspection.standbys.has_required_slots()
    {
        slot = format!("(pg_copy_logical_replication_slot({slot}, {PROBE_SLOT}, true)).slot_name");
    }
    let statement = format!(
        "set client_min_messages = debug1; set lock_timeout = '{LOCK_TIMEOUT}'; set statement_timeout = {};
         select count(*) from pg_logical_slot_peek_binary_changes({slot}, {end}, {changes},
           'proto_version', '1', 'publication_names', {})",
        limit.as_millis(),
        literal(&double_quoted(target.publication())),
    );
    let mut snapshot = Snapshot::Unknown;
    let result = async {
        let connection = log_in(admin).await?;
        let reading = connection.read_notices(&statement, |notice| snapshot = snapshot.after(notice));
        timeout(limit + CANCEL_GRACE, reading).await.map_err(|_| no_answer())?
    };
    let error = result.await.err();
    Peek { snapshot, error }
}

/// Creates a temporary slot and drops it. The server creates a slot only once it has built a snapshot from the WAL, and every
/// older slot is complete by then too. Unlike a peek, this needs a free slot, but no privilege on a function.
pub(super) async fn build_snapshot(admin: &Admin) -> Result<(), WireError> {
    let mut connection = log_in(admin).await?;
    // A replication command does not start the server's connection checks, but the SELECT does.
    connection.query(&format!("{}; select", admin.0.timeouts.statements(false))).await?;
    let create = format!(
        "CREATE_REPLICATION_SLOT postrider_probe_{} TEMPORARY LOGICAL pgoutput NOEXPORT_SNAPSHOT",
        connection.pid
    );
    connection.read_notices(&create, |_| {}).await
}

async fn log_in(admin: &Admin) -> Result<ReplicationConnection, WireError> {
    timeout(admin.0.server.connect_timeout, ReplicationConnection::open(admin))
        .await
        .map_err(|_| no_answer())?
}

fn no_answer() -> WireError {
    WireError::connection("no answer in time")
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
