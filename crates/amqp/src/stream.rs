//! A stream adapter that filters incoming frames and passes writes through unchanged.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::{AsyncRead, AsyncWrite};

use crate::frame::{FrameFilter, ZeroBytes};

/// The size of one read.
const CHUNK: usize = 64 * 1024;

/// A connection to the broker on which all incoming short strings are valid UTF-8.
pub(crate) struct Utf8Stream<S> {
    inner: S,
    frames: FrameFilter,
    chunk: Box<[u8]>,
    /// Filtered bytes. The first `taken` have been returned to the reader.
    ready: Vec<u8>,
    taken: usize,
}

impl<S> Utf8Stream<S> {
    /// `frame_max` is the frame size that the client will request, if any.
    pub(crate) fn new(inner: S, frame_max: Option<u32>, zero_bytes: ZeroBytes) -> Self {
        let chunk = vec![0; CHUNK].into_boxed_slice();
        Self { inner, frames: FrameFilter::new(frame_max, zero_bytes), chunk, ready: Vec::new(), taken: 0 }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Utf8Stream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut [u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        while this.taken == this.ready.len() {
            let read = ready!(Pin::new(&mut this.inner).poll_read(cx, &mut this.chunk))?;
            if read == 0 {
                return Poll::Ready(Ok(0));
            }
            this.ready.clear();
            this.taken = 0;
            this.frames.pass(&this.chunk[..read], &mut this.ready);
        }
        let length = buf.len().min(this.ready.len() - this.taken);
        buf[..length].copy_from_slice(&this.ready[this.taken..this.taken + length]);
        this.taken += length;
        Poll::Ready(Ok(length))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Utf8Stream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, bufs)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_close(cx)
    }
}
