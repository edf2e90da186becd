//! Converts pgwire-replication's events to the relay's frames.

use pgwire_replication::ReplicationEvent;
use postrider_relay::{Frame, Lsn};

/// PostgreSQL's epoch (2000-01-01) in microseconds since the Unix epoch.
const POSTGRES_EPOCH_US: i64 = 946_684_800_000_000;

/// The transaction being received.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenTransaction {
    commit_lsn: Lsn,
    pub(super) xid: u32,
}

impl OpenTransaction {
    /// The lowest slot position that skips this transaction: one byte after the start of its commit record.
    pub(super) fn position_after_transaction(self) -> Lsn {
        Lsn(self.commit_lsn.0 + 1)
    }
}

/// Converts one event, and tracks the current transaction in `open` and its commit position in `last_commit`.
pub(super) fn frame(
    event: ReplicationEvent,
    open: &mut Option<OpenTransaction>,
    last_commit: &mut Option<Lsn>,
) -> Option<Frame> {
    let lsn = |lsn: pgwire_replication::Lsn| Lsn(lsn.as_u64());
    Some(match event {
        ReplicationEvent::KeepAlive { wal_end, reply_requested, .. } => {
            Frame::Keepalive { wal_end: lsn(wal_end), reply_requested }
        }
        ReplicationEvent::Begin { final_lsn, commit_time_micros, xid } => {
            let commit_lsn = *last_commit.insert(lsn(final_lsn));
            *open = Some(OpenTransaction { commit_lsn, xid });
            Frame::Begin { commit_lsn, committed_us: commit_time_micros.saturating_add(POSTGRES_EPOCH_US) }
        }
        ReplicationEvent::XLogData { data, .. } => Frame::Change(data),
        ReplicationEvent::Commit { lsn: commit_lsn, end_lsn, .. } => {
            *open = None;
            Frame::Commit { commit_lsn: lsn(commit_lsn), end_lsn: lsn(end_lsn) }
        }
        ReplicationEvent::Message { transactional, prefix, content, .. } => {
            Frame::Message { transactional, prefix: prefix.into(), content }
        }
        // Occurs only if a stop position is configured.
        ReplicationEvent::StoppedAt { .. } => return None,
    })
}
