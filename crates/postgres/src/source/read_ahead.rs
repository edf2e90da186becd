//! Limits the memory of the frames that a source has read before the relay has room for them.

use postrider_relay::Frame;
use tokio::sync::mpsc::Sender;
use tokio::sync::mpsc::error::SendError;

/// The most that a channel full of small frames holds. A frame is large if it exceeds its share of this amount.
pub(super) const READ_AHEAD_BYTES: usize = 16 << 20;

/// If `frame` is large, waits until the channel is empty. Call it before sending the frame.
///
/// A channel's capacity limits only the number of its frames. With this wait, at most one of them is large.
pub(super) async fn wait_for_room<T>(channel: &Sender<T>, frame: &Frame) -> Result<(), SendError<()>> {
    let (Frame::Change(content) | Frame::Message { content, .. }) = frame else { return Ok(()) };
    wait_before_reading(channel, content.len()).await
}

/// Like [`wait_for_room`], for a frame of this size that has not been read yet. The reader then holds no second large frame.
pub(super) async fn wait_before_reading<T>(channel: &Sender<T>, bytes: usize) -> Result<(), SendError<()>> {
    if bytes > READ_AHEAD_BYTES / channel.max_capacity() {
        drop(channel.reserve_many(channel.max_capacity()).await?);
    }
    Ok(())
}
