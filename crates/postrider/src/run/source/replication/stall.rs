//! Detects a stream that is connected but does not advance, which otherwise looks like an idle database.

use std::time::{Duration, Instant};

use postrider_postgres::{Inspection, StandbyFacts};
use postrider_relay::{Frame, Lsn};

/// PostgreSQL's default WAL page size.
const WAL_PAGE_BYTES: u64 = 8192;

/// Compares what the stream has delivered with the server's WAL position.
#[derive(Default)]
pub(super) struct StallDetector {
    /// The highest position that the stream has reported.
    received: Lsn,
    /// Set while the stream is expected to advance and has not.
    waiting: Option<Waiting>,
}

struct Waiting {
    since: Instant,
    /// The server's WAL position at that time.
    wal_lsn: Lsn,
    /// The standby that holds the stream back, if that is the cause.
    standby: Option<String>,
}

impl StallDetector {
    pub(super) fn on_frame(&mut self, frame: &Frame) {
        match *frame {
            // A blocked walsender still sends keepalives.
            Frame::Keepalive { wal_end, .. } if wal_end <= self.received => return,
            Frame::Keepalive { wal_end: lsn, .. } | Frame::Commit { end_lsn: lsn, .. } => self.received = lsn,
            _ => {}
        }
        self.waiting = None;
    }

    /// The relay is not reading, so a lack of progress says nothing about the server.
    pub(super) fn on_backpressure(&mut self) {
        self.waiting = None;
    }

    pub(super) fn on_checked(&mut self, inspection: &Inspection) {
        let Some(slot) = &inspection.slot else { return };
        let position = self.received.max(slot.confirmed_flush_lsn.unwrap_or_default());
        let lag = inspection.wal_lsn.0.saturating_sub(position.0);
        // An idle server can pause at a page boundary in the middle of a record, which cannot be decoded yet.
        let partial_record = inspection.wal_lsn.0.is_multiple_of(WAL_PAGE_BYTES) && lag < 2 * WAL_PAGE_BYTES;
        let standbys = Some(&inspection.standbys).filter(|_| slot.failover == Some(true));
        // An unavailable standby counts even without lag, because the next commit would not be sent.
        let unavailable = standbys.and_then(StandbyFacts::unavailable);
        if unavailable.is_none() && (lag == 0 || partial_record) {
            self.waiting = None;
            return;
        }
        let waiting = self.waiting.get_or_insert_with(|| Waiting {
            since: Instant::now(),
            wal_lsn: inspection.wal_lsn,
            standby: None,
        });
        waiting.standby = unavailable.or_else(|| standbys?.lagging(waiting.wal_lsn));
    }

    /// Describes the stall if it has lasted longer than `limit`.
    pub(super) fn describe(&self, limit: Duration) -> Option<String> {
        let waiting = self.waiting.as_ref().filter(|waiting| waiting.since.elapsed() > limit)?;
        let cause = match &waiting.standby {
            Some(standby) => format!("{standby}; {}", StandbyFacts::BLOCKED_ADVICE),
            None => format!(
                "the server has WAL up to {} that it has not sent; check the walsender in pg_stat_activity, the \
                 server's log and the network",
                waiting.wal_lsn
            ),
        };
        Some(format!(
            "the replication stream has not advanced for {} s: {cause}",
            waiting.since.elapsed().as_secs()
        ))
    }
}
