//! Decodes the start of a slot without moving it, and reports whether the decoder had a snapshot.
//!
//! Decoding starts at the slot's `restart_lsn`, usually with a snapshot that the server has saved in `pg_logical/snapshots`.
//! Without that file the server builds a new snapshot from the WAL, and silently skips every transaction that commits before
//! it is complete. No view shows this, so we read the server's notices.

use std::time::{Duration, Instant};

use postrider_relay::Lsn;
use tokio::time::timeout;

use crate::connect::admin::Admin;
use crate::connect::replication::ReplicationConnection;
use crate::connect::wire::{WireError, notice_field};
use crate::preflight::inspect::Inspection;
use crate::sql::quote::{double_quoted, literal};
use crate::sql::target::RelayTarget;

/// The limit of a peek that need not reach its end. A healthy slot shows its snapshot within a few milliseconds.
pub(super) const BRIEF: Duration = Duration::from_secs(3);
/// How long the decoder waits for an open transaction. It holds the slot meanwhile, even if its client has exited.
const LOCK_TIMEOUT: &str = "1s";
/// The SQLSTATE classes of transient errors.
const TRANSIENT_CLASSES: [&str; 5] = ["08", "40", "53", "55", "57"];
/// The time for the server to report that it has cancelled a peek.
const CANCEL_GRACE: Duration = Duration::from_secs(2);

/// The name of a temporary slot, as an SQL expression. The server drops the slot when its session ends.
const PROBE_SLOT: &str = "'postrider_probe_' || pg_backend_pid()";

/// A peek ends after the record that reaches `end`, or after the transaction that reaches this number of `changes`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Until {
    pub(super) end: Lsn,
    changes: u32,
}

impl Until {
    const END_OF_WAL: Lsn = Lsn(u64::MAX);
    /// The server compares the position only after it has read a record.
    pub(super) const FIRST_RECORD: Self = Self { end: Lsn(1), changes: 1 };

    /// After the record that starts at this position, or the first change.
    pub(super) fn record(start: Lsn) -> Self {
        Self { end: Lsn(start.0.saturating_add(1)), changes: 1 }
    }

    /// After this many changes, or at the end of the WAL.
    pub(super) fn changes(changes: u32) -> Self {
        Self { end: Self::END_OF_WAL, changes }
    }
}

/// The result of a peek.
pub(super) struct Peek {
    pub(super) snapshot: Snapshot,
    pub(super) end: End,
    /// Why the peek has ended early. [`Self::snapshot`] is still valid up to that point.
    pub(super) error: Option<WireError>,
}

/// How a peek has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// It has read as far as was requested.
    Reached,
    /// Its own time limit has passed.
    TimedOut,
    /// It has waited for a lock, usually that of an open transaction.
    LockNotAvailable,
    /// The slot is in use, or no walsender is free. The stream could not start either.
    Busy,
    /// The connection was lost, or the server has reported another transient error.
    Interrupted,
    /// Any other error, such as a missing privilege.
    Refused,
}

impl End {
    fn of(error: &WireError, is_overdue: bool) -> Self {
        let code = match error {
            WireError::Server { code, .. } => code.as_str(),
            WireError::Connection(_) => return if is_overdue { Self::TimedOut } else { Self::Interrupted },
        };
        match code {
            "57014" if is_overdue => Self::TimedOut,
            "55P03" => Self::LockNotAvailable,
            "55006" | "53300" => Self::Busy,
            _ if TRANSIENT_CLASSES.iter().any(|class| code.starts_with(class)) => Self::Interrupted,
            _ => Self::Refused,
        }
    }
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

/// Decodes the inspected slot, for at most `limit` if there is one. When this returns, the slot is free again and has no spill
/// files, unless the connection has failed.
pub(super) async fn peek(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
    until: Until,
    limit: Option<Duration>,
) -> Peek {
    // A peek at a failover slot waits until the slots in `synchronized_standby_slots` have received its end. After a promotion,
    // that setting often names a slot without a standby. A copy is not a failover slot, but it needs a free slot.
    let (name, standbys) = (literal(target.slot()), &inspection.standbys);
    if inspection.slot.as_ref().is_some_and(|slot| slot.failover == Some(true))
        && standbys.lagging(until.end).is_some()
    {
        let copy = format!("(pg_copy_logical_replication_slot({name}, {PROBE_SLOT}, true)).slot_name");
        let peeked = decode(admin, target, &copy, until, limit).await;
        if !peeked.error.as_ref().is_some_and(lacks_free_slot) || standbys.unavailable().is_some() {
            return peeked;
        }
        // Without a free slot, use the slot itself, but only if the standbys answer. The server would keep the slot during that
        // wait even after its client has exited. It sends its first notice about the snapshot after the wait. A standby
        // that is always some seconds behind reaches a fixed position, but would fail this test for the end of the WAL.
        if limit.is_none() && until.end != Until::END_OF_WAL {
            let tried = decode(admin, target, &name, until, Some(BRIEF)).await;
            if (tried.snapshot, tried.end) == (Snapshot::Unknown, End::TimedOut) {
                return peeked;
            }
        }
    }
    let peeked = decode(admin, target, &name, until, limit).await;
    // A decoder that ends with an error leaves its spill files in `pg_replslot`. The next one deletes them when it starts.
    if until != Until::FIRST_RECORD && !matches!(peeked.end, End::Reached | End::Busy) {
        decode(admin, target, &name, Until::FIRST_RECORD, Some(BRIEF)).await;
    }
    peeked
}

/// Runs one peek at the slot that the SQL expression `slot` names.
async fn decode(
    admin: &Admin,
    target: &RelayTarget,
    slot: &str,
    Until { end, changes }: Until,
    limit: Option<Duration>,
) -> Peek {
    let statement = format!(
        "set client_min_messages = debug1; set lock_timeout = '{LOCK_TIMEOUT}'; set statement_timeout = {};
         select count(*) from pg_logical_slot_peek_binary_changes({slot}, '{end}', {changes},
           'proto_version', '1', 'publication_names', {})",
        limit.unwrap_or_default().as_millis(),
        literal(&double_quoted(target.publication())),
    );
    let (mut snapshot, started) = (Snapshot::Unknown, Instant::now());
    let result = async {
        let connection = log_in(admin).await?;
        let reading = connection.read_notices(&statement, |notice| snapshot = snapshot.after(notice));
        let Some(limit) = limit else { return reading.await };
        timeout(limit + CANCEL_GRACE, reading).await.map_err(|_| no_answer())?
    };
    let error = result.await.err();
    let is_overdue = limit.is_some_and(|limit| started.elapsed() >= limit);
    Peek { snapshot, end: error.as_ref().map_or(End::Reached, |error| End::of(error, is_overdue)), error }
}

/// Creates a temporary slot and drops it. The server creates a slot only once it has built a snapshot from the WAL, and every
/// older slot is complete by then too. Unlike a peek, this needs a free slot, but no privilege on a function.
/// `limit` applies to the wait for each open transaction.
pub(super) async fn build_snapshot(admin: &Admin, limit: Option<Duration>) -> Result<(), WireError> {
    let mut connection = log_in(admin).await?;
    // A replication command does not start the server's connection checks, but the SELECT does.
    connection.query(&format!("{}; select", admin.0.timeouts.statements(false))).await?;
    if let Some(limit) = limit {
        connection.query(&format!("set lock_timeout = {}", limit.as_millis())).await?;
    }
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

pub(super) fn lacks_free_slot(error: &WireError) -> bool {
    matches!(error, WireError::Server { code, .. } if code == "53400")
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

    #[test]
    fn only_a_cancellation_after_the_limit_is_a_timeout() {
        for (code, is_overdue, expected) in [
            ("57014", true, End::TimedOut),
            ("57014", false, End::Interrupted),
            ("55P03", true, End::LockNotAvailable),
            ("55006", false, End::Busy),
            ("53300", false, End::Busy),
            ("53400", false, End::Interrupted),
            ("42501", false, End::Refused),
            ("XX000", true, End::Refused),
        ] {
            let error = WireError::Server { code: code.to_owned(), message: String::new() };
            assert_eq!(End::of(&error, is_overdue), expected, "{code}");
        }
        assert_eq!([true, false].map(|late| End::of(&no_answer(), late)), [End::TimedOut, End::Interrupted]);
    }
}
