//! Reads the replication socket, and passes each message through the stages that turn it into frames.

use std::convert::Infallible;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use postrider_relay::Lsn;
use tokio::io::{AsyncRead, BufReader};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::connect::wire::{Reader, WireError};
use crate::source::wal::decode::{Content, Received, decode, open_envelope};
use crate::source::wal::status::StatusUpdates;
use crate::source::wal::streamed::{Doubt, StreamedTransactions};

/// Large enough to read a burst of WAL in a few system calls.
const READ_BYTES: usize = 128 * 1024;
/// How often the relay is told that the connection works while only the blocks of open transactions arrive.
const SIGN_OF_LIFE_EVERY: Duration = Duration::from_millis(250);

/// Why a receiver has no more frames.
#[derive(Debug)]
pub(super) enum End {
    /// The connection has ended.
    Failed(WireError),
    /// The rest of the stream must be read with protocol 1. Status updates continue, so that the relay keeps the slot.
    Doubt(Doubt),
}

impl From<WireError> for End {
    fn from(error: WireError) -> Self {
        Self::Failed(error)
    }
}

pub(super) async fn read_frames(
    socket: impl AsyncRead + Unpin,
    mut streamed: Option<StreamedTransactions>,
    frames: &mpsc::Sender<Result<Received, End>>,
    arrived: &AtomicU64,
    status: &StatusUpdates,
) -> Result<Infallible, End> {
    let (mut socket, mut reader) = (BufReader::with_capacity(READ_BYTES, socket), Reader::for_session());
    let (mut sent, mut next_sign_of_life) = (Lsn(0), Instant::now());
    loop {
        let message = reader.read(&mut socket).await.map_err(|error| {
            let doubt = streamed.as_ref().and_then(|streamed| streamed.on_error(&error));
            doubt.map_or(End::Failed(error), End::Doubt)
        })?;
        // A server that shuts down also sends `CommandComplete` before it closes the connection.
        if !message.is_copy_data() {
            continue;
        }
        let (content, wal_end) = open_envelope(message.payload)?;
        arrived.fetch_max(wal_end.0, Relaxed);
        match (content, &mut streamed) {
            (Content::Pgoutput(message), Some(streamed)) => {
                streamed.on_message(message).await.map_err(End::Doubt)?;
                while let Some(message) = streamed.next_message() {
                    send(frames, decode(Content::Pgoutput(message))?).await?;
                }
                if streamed.is_in_block() && Instant::now() >= next_sign_of_life {
                    next_sign_of_life = Instant::now() + SIGN_OF_LIFE_EVERY;
                    // The position of a row must not be acknowledged, so this repeats that of the last keepalive.
                    send(frames, decode(Content::Keepalive { wal_end: sent, reply_requested: false })?)
                        .await?;
                }
            }
            (content, _) => {
                if let Content::Keepalive { reply_requested, .. } = content {
                    sent = wal_end;
                    if reply_requested {
                        status.reply();
                    }
                }
                send(frames, decode(content)?).await?;
            }
        }
    }
}

async fn send(frames: &mpsc::Sender<Result<Received, End>>, received: Received) -> Result<(), WireError> {
    frames.send(Ok(received)).await.map_err(WireError::connection)
}
