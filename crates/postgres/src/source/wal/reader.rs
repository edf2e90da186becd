//! Reads the replication socket, and passes each message through the stages that turn it into frames.

use std::convert::Infallible;

use pgwire_replication::protocol::BackendMessage;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};
use tokio::sync::mpsc;
use tokio::task::coop::consume_budget;

use crate::connect::wire::{Reader, WireError};
use crate::source::read_ahead::{wait_before_reading, wait_for_room};
use crate::source::wal::arrivals::{Arrivals, ObservedSocket};
use crate::source::wal::decode::{Content, Received, decode, open_envelope};
use crate::source::wal::oversized::read_oversized;
use crate::source::wal::status::StatusUpdates;
use crate::source::wal::streamed::{Doubt, StreamedTransactions};

/// Large enough to read a burst of WAL in a few system calls.
const READ_BYTES: usize = 128 * 1024;
/// What precedes a pgoutput message in its `CopyData` message.
const XLOG_DATA_HEADER_BYTES: usize = 25;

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

/// Sends frames until the stream ends. `streamed` is `None` with protocol 1.
///
/// The relay has one thread. Sending a frame lets other tasks run, and a message without a frame must do so too.
pub(super) async fn read_frames(
    socket: impl AsyncRead + Unpin,
    mut streamed: Option<StreamedTransactions>,
    frames: &mpsc::Sender<Result<Received, End>>,
    arrivals: &Arrivals,
    status: &StatusUpdates,
    row_bytes_max: usize,
) -> Result<Infallible, End> {
    let mut socket = BufReader::with_capacity(READ_BYTES, ObservedSocket::new(socket, arrivals));
    let mut reader = Reader::for_session();
    loop {
        let is_in_block = streamed.as_ref().is_some_and(StreamedTransactions::is_in_block);
        let message = read_message(&mut reader, &mut socket, frames, is_in_block, row_bytes_max).await;
        let message = message.map_err(|error| {
            let doubt = streamed.as_ref().and_then(|streamed| streamed.on_error(&error));
            doubt.map_or(End::Failed(error), End::Doubt)
        })?;
        if !message.is_copy_data() || is_in_block {
            consume_budget().await;
        }
        // A server that shuts down also sends `CommandComplete` before it closes the connection.
        if !message.is_copy_data() {
            continue;
        }
        let (content, wal_end) = open_envelope(message.payload)?;
        arrivals.on_position(wal_end);
        if matches!(content, Content::Keepalive { reply_requested: true, .. }) {
            status.reply();
        }
        match (content, &mut streamed) {
            (Content::Pgoutput(message), Some(streamed)) => {
                let reads = socket.get_ref().reads;
                streamed.on_message(message, reads).await.map_err(End::Doubt)?;
                while let Some(message) = streamed.next_message() {
                    send(frames, decode(Content::Pgoutput(message))?).await?;
                }
            }
            (content, _) => send(frames, decode(content)?).await?,
        }
    }
}

async fn read_message(
    reader: &mut Reader,
    socket: &mut BufReader<ObservedSocket<'_, impl AsyncRead + Unpin>>,
    frames: &mpsc::Sender<Result<Received, End>>,
    is_in_block: bool,
    row_bytes_max: usize,
) -> Result<BackendMessage, WireError> {
    socket.get_mut().is_inside_data = socket.fill_buf().await?.starts_with(b"d");
    let mut header = [0; 5];
    socket.read_exact(&mut header).await?;
    let [tag, length @ ..] = header;
    let length = (u32::from_be_bytes(length) as usize).saturating_sub(length.len());
    wait_before_reading(frames, length.saturating_sub(XLOG_DATA_HEADER_BYTES))
        .await
        .map_err(WireError::connection)?;
    let message = if tag == b'd' && length > row_bytes_max {
        let payload = Box::pin(read_oversized(&mut *socket, length, is_in_block, row_bytes_max)).await?;
        BackendMessage { tag, payload }
    } else {
        reader.read_one(&mut header.chain(&mut *socket)).await?
    };
    socket.get_mut().is_inside_data = false;
    Ok(message)
}

async fn send(frames: &mpsc::Sender<Result<Received, End>>, received: Received) -> Result<(), WireError> {
    wait_for_room(frames, &received.frame).await.map_err(WireError::connection)?;
    frames.send(Ok(received)).await.map_err(WireError::connection)
}
