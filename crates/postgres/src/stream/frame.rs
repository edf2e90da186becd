//! What the replication client reports, as frames.

use pgwire_replication::ReplicationEvent;
use postrider_relay::{Frame, Lsn};

/// From Postgres' epoch, 2000-01-01, back to that of Unix, in microseconds.
const POSTGRES_EPOCH_US: i64 = 946_684_800_000_000;

/// The transaction whose frames come next.
#[derive(Clone, Copy, Debug)]
pub(super) struct Open {
    commit_lsn: Lsn,
    pub(super) xid: u32,
}

impl Open {
    /// Where the slot has passed it: a transaction is left out whose commit lies before the slot.
    pub(super) fn position_after_transaction(self) -> Lsn {
        Lsn(self.commit_lsn.0 + 1)
    }
}

/// The frame that an event makes; `open` becomes the transaction whose frames come next.
pub(super) fn frame(event: ReplicationEvent, open: &mut Option<Open>) -> Option<Frame> {
    let lsn = |lsn: pgwire_replication::Lsn| Lsn(lsn.as_u64());
    Some(match event {
        ReplicationEvent::KeepAlive { wal_end, reply_requested, .. } => {
            Frame::Keepalive { wal_end: lsn(wal_end), reply_requested }
        }
        ReplicationEvent::Begin { final_lsn, commit_time_micros, xid } => Frame::Begin {
            commit_lsn: open.insert(Open { commit_lsn: lsn(final_lsn), xid }).commit_lsn,
            committed_us: commit_time_micros.saturating_add(POSTGRES_EPOCH_US),
        },
        ReplicationEvent::XLogData { data, .. } => Frame::Change(data),
        ReplicationEvent::Commit { lsn: commit_lsn, end_lsn, .. } => {
            *open = None;
            Frame::Commit { commit_lsn: lsn(commit_lsn), end_lsn: lsn(end_lsn) }
        }
        ReplicationEvent::Message { transactional, prefix, content, .. } => {
            Frame::Message { transactional, prefix: prefix.into(), content }
        }
        // Only with a stop position, which we never set.
        ReplicationEvent::StoppedAt { .. } => return None,
    })
}
