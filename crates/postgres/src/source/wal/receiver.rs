//! The task that owns a walsender's socket. It runs the reader and the status updates side by side.
//!
//! The two directions are independent, so the server keeps receiving status updates while the relay has no room for
//! further frames. Otherwise it would end the session after `wal_sender_timeout`.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use postrider_relay::Lsn;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;

use crate::connect::wire::WireError;
use crate::source::wal::decode::Received;
use crate::source::wal::reader::{End, read_frames};
use crate::source::wal::status::StatusUpdates;
use crate::source::wal::streamed::StreamedTransactions;
use crate::source::wal::walsender::Walsender;

/// How many frames are read ahead. The number is small because a frame can be large.
const BUFFER_FRAMES: usize = 64;

/// A running stream. Dropping it closes the connection.
pub(crate) struct Receiver {
    pub(super) walsender_pid: i32,
    frames: mpsc::Receiver<Result<Received, End>>,
    shared: Arc<Shared>,
    _task: JoinSet<()>,
}

#[derive(Default)]
struct Shared {
    /// The highest position in a message from the server.
    arrived: AtomicU64,
    status: StatusUpdates,
    /// The task has ended.
    finished: Notify,
}

impl Receiver {
    /// Starts to read from the walsender. A status update is sent at least every `report_every`.
    pub(super) fn spawn(
        Walsender { socket, pid }: Walsender,
        report_every: Duration,
        streamed: Option<StreamedTransactions>,
    ) -> Self {
        let (sender, frames) = mpsc::channel(BUFFER_FRAMES);
        let (shared, mut task) = (Arc::new(Shared::default()), JoinSet::new());
        let state = Arc::clone(&shared);
        task.spawn(async move {
            let (mut reader, writer) = tokio::io::split(socket);
            let read = async {
                match read_frames(&mut reader, streamed, &sender, &state.arrived, &state.status).await {
                    Err(End::Failed(error)) => error,
                    Err(doubt @ End::Doubt(_)) => {
                        sender.send(Err(doubt)).await.ok();
                        std::future::pending().await
                    }
                }
            };
            // Reading comes first, because an error message from the server says more than a failed write.
            let result = tokio::select! {
                biased;
                error = read => Err(error),
                result = state.status.run(writer, report_every) => result,
            };
            if let Err(error) = result {
                tokio::select! {
                    _ = sender.send(Err(error.into())) => {}
                    () = state.status.finish_requested() => {}
                }
            } else {
                // Closing a socket with unread data resets it, and the walsender would never read the last update.
                tokio::io::copy(&mut reader, &mut tokio::io::sink()).await.ok();
            }
            state.finished.notify_one();
        });
        Self { walsender_pid: pid, frames, shared, _task: task }
    }

    /// Waits for the next message. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Received, End> {
        self.frames.recv().await.unwrap_or_else(|| Err(WireError::connection("the session has ended").into()))
    }

    /// Returns a message that is available without waiting.
    pub(super) fn try_next(&mut self) -> Option<Result<Received, End>> {
        self.frames.try_recv().ok()
    }

    pub(crate) fn status(&self) -> &StatusUpdates {
        &self.shared.status
    }

    pub(super) fn arrived(&self) -> Lsn {
        Lsn(self.shared.arrived.load(Relaxed))
    }

    /// Returns a future that sends a final status update and waits until the server closes the connection. The caller applies
    /// a timeout. Nothing happens until the future is polled.
    pub(super) fn finish(&self) -> impl Future<Output = ()> + use<> {
        let shared = Arc::clone(&self.shared);
        async move {
            shared.status.finish();
            shared.finished.notified().await;
        }
    }
}
