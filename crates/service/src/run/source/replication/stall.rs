//! Detects a stream that is connected but does not advance, which otherwise looks like an idle database.

use std::time::{Duration, Instant};

use postrider_postgres::{Inspection, StandbyFacts};
use postrider_relay::{Frame, Lsn};

/// PostgreSQL's default WAL page size.
pub(super) const WAL_PAGE_BYTES: u64 = 8192;
/// How long something that was sent may take to arrive if `wal_sender_timeout` is off.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// Compares what the stream has delivered with the server's WAL position.
#[derive(Default)]
pub(super) struct StallDetector {
    /// The highest position that the stream has reported.
    received: Lsn,
    /// The latest argument of [`Self::on_partial_reads`].
    partial_reads: u64,
    /// Set while the stream is expected to advance and has not.
    waiting: Option<Waiting>,
}

struct Waiting {
    since: Instant,
    /// The server's WAL position at that time.
    wal_lsn: Lsn,
    /// The standby that holds the stream back, if that is the cause.
    standby: Option<String>,
    /// The walsender was working at the latest check.
    is_busy: bool,
    /// When the walsender was first seen waiting after it had passed what has arrived. It has then sent something.
    due_since: Option<Instant>,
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

    /// A row that is still arriving is progress too.
    pub(super) fn on_partial_reads(&mut self, count: u64) {
        if std::mem::replace(&mut self.partial_reads, count) != count {
            self.waiting = None;
        }
    }

    /// The relay is not reading, so a lack of progress says nothing about the server.
    pub(super) fn on_backpressure(&mut self) {
        self.waiting = None;
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Whether a message should have arrived long ago. The walsender's position alone does not show that, because it
    /// passes the changes of other tables in silence.
    pub(super) fn is_overdue(&self, inspection: &Inspection) -> bool {
        let due_since = self.waiting.as_ref().and_then(|waiting| waiting.due_since);
        due_since
            .is_some_and(|since| since.elapsed() > inspection.wal_sender_timeout.unwrap_or(DEFAULT_TIMEOUT))
    }

    pub(super) fn on_checked(&mut self, inspection: &Inspection, is_busy: Option<bool>) {
        let Some(slot) = &inspection.slot else { return };
        let position = self.received.max(slot.confirmed_flush_lsn.unwrap_or_default());
        let lag = inspection.wal_lsn.0.saturating_sub(position.0);
        // An idle server can pause at a page boundary in the middle of a record, which cannot be decoded yet.
        let partial_record = inspection.wal_lsn.0.is_multiple_of(WAL_PAGE_BYTES) && lag < 2 * WAL_PAGE_BYTES;
        let standbys = (slot.failover == Some(true)).then_some(&inspection.standbys);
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
            is_busy: false,
            due_since: None,
        });
        waiting.is_busy = is_busy == Some(true);
        if is_busy == Some(false) && slot.sent_lsn > Some(position) {
            waiting.due_since.get_or_insert_with(Instant::now);
        }
        waiting.standby = unavailable.or_else(|| standbys?.lagging(waiting.wal_lsn));
    }

    /// Describes the stall if it has lasted longer than `limit`.
    pub(super) fn describe(&self, limit: Duration) -> Option<String> {
        let waiting = self.waiting.as_ref().filter(|waiting| waiting.since.elapsed() > limit)?;
        let cause = match &waiting.standby {
            Some(standby) => format!("{standby}; {}", StandbyFacts::BLOCKED_ADVICE),
            None if waiting.is_busy => {
                "the walsender is busy decoding a large transaction or WAL of other tables, and delivery continues when it \
                 has finished".to_owned()
            }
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
