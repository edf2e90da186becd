//! Buffered, full-duplex I/O on the publisher's connection.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::decode::{Malformed, ServerFrame, read};
use super::encode::Frames;

/// A connected stream, encrypted or not.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// The size of one read.
const READ_BYTES: usize = 64 * 1024;

pub(crate) struct AmqpSocket {
    stream: Box<dyn Duplex>,
    read_buffer: Box<[u8]>,
    /// Received bytes. Those before `parsed` have been decoded.
    received: Vec<u8>,
    parsed: usize,
    /// Outgoing bytes. Those before `written` have been sent.
    pub(crate) out: Frames,
    written: usize,
    unflushed: bool,
    /// Set when a write failed. Reading continues, because a `connection.close` with the reason may still
    /// arrive.
    write_error: Option<(Instant, io::Error)>,
    /// The largest frame that either side may send.
    pub(crate) frame_max: usize,
}

/// The directions in which bytes were transferred.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct IoProgress {
    pub(crate) read: bool,
    pub(crate) wrote: bool,
}

impl AmqpSocket {
    /// Frames are limited to 4,096 bytes until a size is negotiated (section 4.2.3).
    pub(crate) fn new(stream: Box<dyn Duplex>) -> Self {
        Self {
            stream,
            read_buffer: vec![0; READ_BYTES].into(),
            received: Vec::new(),
            parsed: 0,
            out: Frames::default(),
            written: 0,
            unflushed: false,
            write_error: None,
            frame_max: 4096,
        }
    }

    /// The number of bytes waiting to be written.
    pub(crate) fn unwritten(&self) -> usize {
        self.out.len() - self.written
    }

    /// The number of bytes written since the connection was opened.
    pub(crate) fn total_written(&self) -> u64 {
        self.out.end() - self.unwritten() as u64
    }

    /// Reads and writes as much as possible, and completes once any bytes were transferred. Cancel safe.
    pub(crate) async fn transfer(&mut self) -> io::Result<IoProgress> {
        poll_fn(|cx| {
            let stream = &mut self.stream;
            let mut progress = IoProgress::default();
            while self.write_error.is_none() && self.written < self.out.len() {
                match Pin::new(&mut *stream).poll_write(cx, self.out.after(self.written)) {
                    Poll::Ready(Ok(0)) => {
                        self.write_error = Some((Instant::now(), io::ErrorKind::WriteZero.into()));
                    }
                    Poll::Ready(Ok(count)) => {
                        self.written += count;
                        (progress.wrote, self.unflushed) = (true, true);
                    }
                    Poll::Ready(Err(error)) => self.write_error = Some((Instant::now(), error)),
                    Poll::Pending => break,
                }
            }
            if self.written == self.out.len() {
                self.out.remove(self.written);
                self.written = 0;
                // A TLS stream buffers writes until it is flushed.
                if self.unflushed && Pin::new(&mut *stream).poll_flush(cx).is_ready() {
                    self.unflushed = false;
                }
            }
            let mut read_buffer = ReadBuf::new(&mut self.read_buffer);
            if let Poll::Ready(end) = Pin::new(stream).poll_read(cx, &mut read_buffer) {
                let mut why = |error| self.write_error.take().map_or(error, |(_, earlier)| earlier);
                if let Err(error) = end {
                    return Poll::Ready(Err(why(error)));
                }
                if read_buffer.filled().is_empty() {
                    return Poll::Ready(Err(why(io::ErrorKind::UnexpectedEof.into())));
                }
                self.received.extend_from_slice(read_buffer.filled());
                progress.read = true;
            }
            if progress == IoProgress::default() { Poll::Pending } else { Poll::Ready(Ok(progress)) }
        })
        .await
    }

    /// Removes sent bytes from the write buffer, so that it does not grow.
    pub(crate) fn drop_written(&mut self) {
        // Compacting only when more than half is sent keeps the cost of copying linear.
        if self.written > self.unwritten() {
            self.out.remove(self.written);
            self.written = 0;
        }
    }

    /// Whether a write failed at least `limit` ago.
    pub(crate) fn write_failed_for(&self, limit: Duration) -> bool {
        self.write_error.as_ref().is_some_and(|(since, _)| since.elapsed() >= limit)
    }

    /// Whether [`Self::next`] would return a frame.
    pub(crate) fn has_frame(&self) -> Result<bool, Malformed> {
        Ok(read(&self.received[self.parsed..], self.frame_max)?.is_some())
    }

    /// Decodes the next complete frame, with its channel number.
    pub(crate) fn next(&mut self) -> Result<Option<(u16, ServerFrame<'_>)>, Malformed> {
        let Some((channel, frame, size)) = read(&self.received[self.parsed..], self.frame_max)? else {
            return Ok(None);
        };
        self.parsed += size;
        Ok(Some((channel, frame)))
    }

    /// Removes decoded frames from the read buffer, so that it does not grow.
    pub(crate) fn drop_parsed(&mut self) {
        self.received.drain(..self.parsed);
        self.parsed = 0;
    }
}
