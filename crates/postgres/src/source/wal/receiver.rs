//! The task that owns a walsender's socket. It runs the reader and the status updates side by side.
//!
//! The two directions are independent, so the server keeps receiving status updates while the relay has no room for
//! further frames. Otherwise it would end the session after `wal_sender_timeout`.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::task::coop::unconstrained;

use crate::connect::wire::WireError;
use crate::source::wal::arrivals::Arrivals;
use crate::source::wal::decode::Received;
use crate::source::wal::reader::{End, read_frames};
use crate::source::wal::status::StatusUpdates;
use crate::source::wal::streamed::StreamedTransactions;
use crate::source::wal::walsender::Walsender;

/// How many frames are read ahead. At most one of them is large.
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
    arrivals: Arrivals,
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
        row_bytes_max: usize,
    ) -> Self {
        let (sender, frames) = mpsc::channel(BUFFER_FRAMES);
        let (shared, mut task) = (Arc::new(Shared::default()), JoinSet::new());
        let state = Arc::clone(&shared);
        task.spawn(async move {
            let (mut reader, writer) = tokio::io::split(socket);
            let read = async {
                match read_frames(
                    &mut reader,
                    streamed,
                    &sender,
                    &state.arrivals,
                    &state.status,
                    row_bytes_max,
                )
                .await
                {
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
                // A busy reader uses up the task's budget, which must not keep the status updates from running.
                result = unconstrained(state.status.run(writer, report_every)) => result,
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

    pub(super) fn arrivals(&self) -> &Arrivals {
        &self.shared.arrivals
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

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use postrider_relay::Frame;
    use tokio::io::{AsyncReadExt as _, duplex, join, sink};
    use tokio::task::yield_now;

    use super::*;
    use crate::source::read_ahead::READ_AHEAD_BYTES;

    const SMALL_FRAME_MAX: usize = READ_AHEAD_BYTES / BUFFER_FRAMES;

    /// A `CopyData` message with this pgoutput message.
    fn copy_data(message: &[u8]) -> Vec<u8> {
        let length = u32::try_from(4 + 25 + message.len()).expect("a valid length");
        [b"d", &length.to_be_bytes()[..], b"w", &[0; 24], message].concat()
    }

    /// Returns the frames in groups. Each group has the frames that were read ahead while none was taken.
    async fn read_ahead(messages: &[Vec<u8>]) -> Vec<Vec<Frame>> {
        let input: Vec<u8> = messages.iter().flat_map(|message| copy_data(message)).collect();
        let walsender = Walsender { socket: Box::new(join(Cursor::new(input), sink())), pid: 1 };
        let mut receiver = Receiver::spawn(walsender, Duration::from_secs(60), None, usize::MAX);
        let mut groups = Vec::new();
        loop {
            // The reader shares this thread, and never waits for its input.
            for _ in 0..1000 {
                yield_now().await;
            }
            let group: Vec<_> = std::iter::from_fn(|| Some(receiver.try_next()?.ok()?.frame)).collect();
            if group.is_empty() {
                return groups;
            }
            groups.push(group);
        }
    }

    #[tokio::test]
    async fn small_frames_fill_the_channel() {
        let groups = read_ahead(&vec![vec![b'I'; SMALL_FRAME_MAX]; BUFFER_FRAMES + 1]).await;
        assert_eq!(groups.iter().map(Vec::len).collect::<Vec<_>>(), [BUFFER_FRAMES, 1]);
    }

    #[tokio::test]
    async fn at_most_one_large_frame_is_in_the_channel() {
        let row = vec![b'I'; SMALL_FRAME_MAX + 1];
        let length = u32::try_from(row.len()).expect("a valid length").to_be_bytes();
        let logical_message = [&b"M\x01"[..], &[0; 8], b"app\0", &length, &row].concat();
        let small = b"I".to_vec();
        let groups = read_ahead(&[row.clone(), small.clone(), logical_message, row, small]).await;
        assert_eq!(groups.iter().map(Vec::len).collect::<Vec<_>>(), [2, 1, 2]);
        assert!(matches!(groups[1][0], Frame::Message { .. }));
    }

    #[tokio::test]
    async fn a_socket_that_is_always_ready_delays_neither_status_updates_nor_other_tasks() {
        let without_frames = Cursor::new(b"C\0\0\0\x05\0".repeat(100_000));
        let (writer, mut server) = duplex(1024);
        let walsender = Walsender { socket: Box::new(join(without_frames, writer)), pid: 1 };
        let mut receiver = Receiver::spawn(walsender, Duration::from_secs(60), None, usize::MAX);
        assert_eq!(server.read_u8().await.expect("a status update"), b'd');
        assert!(receiver.try_next().is_none(), "the reader has kept the thread until the end of its input");
    }
}
