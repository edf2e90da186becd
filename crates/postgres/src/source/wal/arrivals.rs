//! Records what arrives on the replication socket. One row can take minutes, so this counts bytes and not messages.

use std::io;
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use postrider_relay::Lsn;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::Instant;

/// What one connection has received. The reader writes it, and the session's checks read it.
pub(super) struct Arrivals {
    position: AtomicU64,
    last_byte_at: Mutex<Instant>,
    partial_reads: AtomicU64,
}

impl Default for Arrivals {
    fn default() -> Self {
        Self {
            position: AtomicU64::new(0),
            last_byte_at: Mutex::new(Instant::now()),
            partial_reads: AtomicU64::new(0),
        }
    }
}

impl Arrivals {
    pub(super) fn on_position(&self, position: Lsn) {
        self.position.fetch_max(position.0, Relaxed);
    }

    /// The highest position in a message from the server.
    pub(super) fn position(&self) -> Lsn {
        Lsn(self.position.load(Relaxed))
    }

    pub(super) fn since_last_byte(&self) -> Duration {
        self.last_byte_at.lock().unwrap_or_else(PoisonError::into_inner).elapsed()
    }

    /// How often a further part of a data message has arrived. Keepalives and warnings do not raise this number.
    pub(super) fn partial_reads(&self) -> u64 {
        self.partial_reads.load(Relaxed)
    }
}

/// A socket that records each read in [`Arrivals`].
pub(super) struct ObservedSocket<'a, S> {
    socket: S,
    arrivals: &'a Arrivals,
    /// The number of reads that have returned bytes.
    pub(super) reads: u64,
    /// The next bytes continue a `CopyData` message.
    pub(super) is_inside_data: bool,
}

impl<'a, S> ObservedSocket<'a, S> {
    pub(super) fn new(socket: S, arrivals: &'a Arrivals) -> Self {
        Self { socket, arrivals, reads: 0, is_inside_data: false }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ObservedSocket<'_, S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(cx, buffer))?;
        if buffer.filled().len() > before {
            self.reads += 1;
            *self.arrivals.last_byte_at.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
            self.arrivals.partial_reads.fetch_add(self.is_inside_data.into(), Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}
