//! The task that reads a replication stream and sends its status updates.
//!
//! The two directions are independent, so the server keeps receiving status updates while the relay has no room for
//! further frames. Otherwise it would end the session after `wal_sender_timeout`.

use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pgwire_replication::protocol::framing::write_copy_data;
use pgwire_replication::protocol::{encode_standby_status_update, unix_to_pg_timestamp};
use postgres_protocol::message::frontend;
use postrider_relay::{Frame, Lsn};
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::frame::{Received, decode};
use crate::connect::socket::Socket;
use crate::connect::wire::{self, Reader, WireError};

/// The longest delay between an acknowledgement and the status update that carries it.
const REPORT_WITHIN: Duration = Duration::from_millis(10);
/// How many frames are read ahead. The number is small because a frame can be large.
const BUFFER_FRAMES: usize = 64;
/// Large enough to read a burst of WAL in a few system calls.
const READ_BYTES: usize = 128 * 1024;

/// A running stream. Dropping it closes the connection.
pub(super) struct Receiver {
    /// The last item is the error that ended the session.
    frames: mpsc::Receiver<Result<Received, WireError>>,
    acknowledged: watch::Sender<Lsn>,
    shared: Arc<Shared>,
    task: JoinSet<()>,
}

#[derive(Default)]
struct Shared {
    /// The position in the last status update.
    reported: AtomicU64,
    /// The highest position in a message from the server.
    arrived: AtomicU64,
    /// See [`send_status_update`].
    is_in_quorum: AtomicBool,
    reply_requested: Notify,
    finish: Notify,
}

impl Receiver {
    /// Takes over a socket on which streaming has started. A status update is sent at least every `report_every`.
    pub(super) fn spawn(socket: Socket, report_every: Duration) -> Self {
        let (sender, frames) = mpsc::channel(BUFFER_FRAMES);
        let (acknowledged, position) = watch::channel(Lsn(0));
        let (shared, mut task) = (Arc::new(Shared::default()), JoinSet::new());
        let state = Arc::clone(&shared);
        task.spawn(async move {
            let (mut reader, writer) = tokio::io::split(socket);
            // Reading comes first, because an error message from the server says more than a failed write.
            let result = tokio::select! {
                biased;
                Err(error) = read_frames(&mut reader, &sender, &state) => Err(error),
                result = report(writer, position, report_every, &state) => result,
            };
            if let Err(error) = result {
                tokio::select! {
                    _ = sender.send(Err(error)) => {}
                    () = state.finish.notified() => {}
                }
            } else {
                // Closing a socket with unread data resets it, and the walsender would never read the last update.
                tokio::io::copy(&mut reader, &mut tokio::io::sink()).await.ok();
            }
        });
        Self { frames, acknowledged, shared, task }
    }

    /// Waits for the next message. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Received, WireError> {
        self.frames.recv().await.unwrap_or_else(|| Err(WireError::connection("the session has ended")))
    }

    /// Returns a message that is available without waiting.
    pub(super) fn try_next(&mut self) -> Option<Result<Received, WireError>> {
        self.frames.try_recv().ok()
    }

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
        if self.shared.is_in_quorum.swap(is_in_quorum, Relaxed) != is_in_quorum {
            self.shared.reply_requested.notify_one();
        }
    }

    pub(super) fn reported(&self) -> Lsn {
        Lsn(self.shared.reported.load(Relaxed))
    }

    pub(super) fn arrived(&self) -> Lsn {
        Lsn(self.shared.arrived.load(Relaxed))
    }

    /// Sends a final status update and waits until the server closes the connection. The caller applies a timeout.
    pub(super) async fn finish(&mut self) {
        self.shared.finish.notify_one();
        self.task.join_next().await;
    }
}

async fn read_frames(
    socket: impl AsyncRead + Unpin,
    frames: &mpsc::Sender<Result<Received, WireError>>,
    shared: &Shared,
) -> Result<Infallible, WireError> {
    let (mut socket, mut reader) = (BufReader::with_capacity(READ_BYTES, socket), Reader::for_session());
    loop {
        let message = reader.read(&mut socket).await?;
        // A server that shuts down also sends `CommandComplete` before it closes the connection.
        if !message.is_copy_data() {
            continue;
        }
        let received = decode(message.payload)?;
        shared.arrived.fetch_max(received.wal_end.0, Relaxed);
        if matches!(received.frame, Frame::Keepalive { reply_requested: true, .. }) {
            shared.reply_requested.notify_one();
        }
        frames.send(Ok(received)).await.map_err(WireError::connection)?;
    }
}

/// Sends status updates until the session is finished.
async fn report(
    mut writer: impl AsyncWrite + Unpin,
    mut acknowledged: watch::Receiver<Lsn>,
    report_every: Duration,
    shared: &Shared,
) -> Result<(), WireError> {
    let mut is_last = false;
    loop {
        let position = *acknowledged.borrow_and_update();
        send_status_update(&mut writer, position, shared).await?;
        shared.reported.store(position.0, Relaxed);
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
            () = shared.finish.notified() => is_last = true,
            () = shared.reply_requested.notified() => {}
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
    writer: &mut (impl AsyncWrite + Unpin),
    position: Lsn,
    shared: &Shared,
) -> Result<(), WireError> {
    /// Where an update has these positions. Zero means none.
    const FLUSHED: Range<usize> = 9..17;
    const APPLIED: Range<usize> = 17..25;

    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = unix_to_pg_timestamp(i64::try_from(now.as_micros()).unwrap_or(i64::MAX));
    let mut packet = Vec::new();
    let (is_raised, is_kept) =
        (position.0 > shared.reported.load(Relaxed), shared.is_in_quorum.load(Relaxed));
    // The first update must not confirm a commit that waits with `synchronous_commit = remote_apply`.
    for omitted in (is_raised || is_kept).then_some(APPLIED).into_iter().chain((!is_kept).then_some(FLUSHED))
    {
        let mut update = encode_standby_status_update(pgwire_replication::Lsn(position.0), now, false);
        update[omitted].fill(0);
        write_copy_data(&mut packet, &update).await?;
    }
    wire::send(writer, |out| {
        out.extend_from_slice(&packet);
        Ok(())
    })
    .await
}
