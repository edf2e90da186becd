//! Sends the status updates, which acknowledge a position and keep the session alive.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pgwire_replication::protocol::framing::write_copy_data;
use pgwire_replication::protocol::{encode_standby_status_update, unix_to_pg_timestamp};
use postgres_protocol::message::frontend;
use postrider_relay::Lsn;
use tokio::io::AsyncWrite;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};

use crate::connect::wire::{self, WireError};

/// The longest delay between an acknowledgement and the status update that carries it.
const REPORT_WITHIN: Duration = Duration::from_millis(10);

/// What one connection reports. [`Self::run`] writes to the socket, and the other methods tell it what to write.
#[derive(Default)]
pub(crate) struct StatusUpdates {
    /// The position for the next update.
    acknowledged: watch::Sender<Lsn>,
    /// The position in the last update.
    reported: AtomicU64,
    /// See [`Self::send_status_update`].
    is_in_quorum: AtomicBool,
    reply_requested: Notify,
    finish: Notify,
    /// `finish` has been notified.
    is_finishing: AtomicBool,
}

impl StatusUpdates {
    /// Raises the position for the next status update.
    pub(super) fn acknowledge(&self, position: Lsn) {
        self.acknowledged.send_if_modified(|current| {
            let raised = position > *current;
            *current = position.max(*current);
            raised
        });
    }

    /// Says whether the server counts the relay among the candidates of a quorum. A change is reported at once.
    pub(super) fn set_in_quorum(&self, is_in_quorum: bool) {
        if self.is_in_quorum.swap(is_in_quorum, Relaxed) != is_in_quorum {
            self.reply_requested.notify_one();
        }
    }

    /// Takes over what `earlier` was reporting. Its walsender may have exited before it read the last status update.
    pub(super) fn continue_reports_of(&self, earlier: &Self) {
        self.set_in_quorum(earlier.is_in_quorum.load(Relaxed));
        self.acknowledge(*earlier.acknowledged.borrow());
    }

    pub(crate) fn reported(&self) -> Lsn {
        Lsn(self.reported.load(Relaxed))
    }

    /// Sends an update at once.
    pub(super) fn reply(&self) {
        self.reply_requested.notify_one();
    }

    /// Makes [`Self::run`] send a last update and end the session.
    pub(super) fn finish(&self) {
        self.is_finishing.store(true, Relaxed);
        self.finish.notify_one();
    }

    pub(super) fn is_finishing(&self) -> bool {
        self.is_finishing.load(Relaxed)
    }

    /// Waits for a call of [`Self::finish`].
    pub(super) async fn finish_requested(&self) {
        self.finish.notified().await;
    }

    /// Sends status updates until the session is finished.
    pub(super) async fn run(
        &self,
        mut writer: impl AsyncWrite + Unpin,
        report_every: Duration,
    ) -> Result<(), WireError> {
        let mut acknowledged = self.acknowledged.subscribe();
        let mut is_last = false;
        loop {
            let position = *acknowledged.borrow_and_update();
            self.send_status_update(&mut writer, position).await?;
            self.reported.store(position.0, Relaxed);
            if is_last {
                return wire::send(&mut writer, |out| {
                    frontend::terminate(out);
                    Ok(())
                })
                .await;
            }
            let sent_at = Instant::now();
            let raised = async {
                // The sender outlives this task.
                let _ = acknowledged.changed().await;
                sleep_until(sent_at + REPORT_WITHIN).await;
            };
            tokio::select! {
                () = self.finish_requested() => is_last = true,
                () = self.reply_requested.notified() => {}
                () = raised => {}
                () = sleep_until(sent_at + report_every) => {}
            }
        }
    }

    /// Reports `position`, without requesting a reply.
    ///
    /// Only the flush position moves the slot, but a walsender that has one is also a candidate for synchronous replication.
    /// With `synchronous_standby_names = '*'`, every commit would then wait for the relay, including the relay's own. So the
    /// flush position is sent only if it has risen, and a second update in the same packet withdraws it.
    ///
    /// In a quorum the relay delays nobody, and keeps its flush position. Otherwise the server would log at each
    /// acknowledgement that it has a new candidate.
    async fn send_status_update(
        &self,
        writer: &mut (impl AsyncWrite + Unpin),
        position: Lsn,
    ) -> Result<(), WireError> {
        /// Where an update has these positions. Zero means none.
        const FLUSHED: Range<usize> = 9..17;
        const APPLIED: Range<usize> = 17..25;

        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now = unix_to_pg_timestamp(i64::try_from(now.as_micros()).unwrap_or(i64::MAX));
        let update_without = |omitted: Range<usize>| {
            let mut update = encode_standby_status_update(pgwire_replication::Lsn(position.0), now, false);
            update[omitted].fill(0);
            update
        };
        let has_risen = position > self.reported();
        let is_in_quorum = self.is_in_quorum.load(Relaxed);
        let mut packet = Vec::new();
        if has_risen || is_in_quorum {
            // This update must not confirm a commit that waits with `synchronous_commit = remote_apply`.
            write_copy_data(&mut packet, &update_without(APPLIED)).await?;
        }
        if !is_in_quorum {
            write_copy_data(&mut packet, &update_without(FLUSHED)).await?;
        }
        wire::send(writer, |out| {
            out.extend_from_slice(&packet);
            Ok(())
        })
        .await
    }
}
