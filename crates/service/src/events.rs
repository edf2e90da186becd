//! The live stream of event outcomes behind `/events` and `postrider tail`. It never includes payloads.
//!
//! The main loop never waits for a reader. Each reader has a buffer of [`BUFFER_BYTES`], and outcomes that do
//! not fit are dropped and counted. Without readers, no outcomes are produced.

mod client;
mod filter;

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use postrider_relay::{Outcome, rfc3339_us};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

pub use client::Client;
pub use filter::Filter;

/// The maximum number of concurrent readers.
pub(crate) const READERS_MAX: usize = 4;
/// The buffer size per reader. Together with [`CHUNK_INTERVAL`] it also bounds the CPU time spent on a reader.
const BUFFER_BYTES: usize = 128 << 10;
/// The minimum time between two chunks of the response.
const CHUNK_INTERVAL: Duration = Duration::from_millis(100);
/// An empty line is sent after this much idle time, so that both sides can detect a dead connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Longer values are truncated.
const TEXT_CHARS_MAX: usize = 1024;

/// A line of the stream. Keys are only ever added.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Line<'a> {
    /// The outcome of an event.
    Event(Entry<'a>),
    /// Outcomes were dropped at this point because the reader was too slow.
    Lost {
        /// The number of dropped outcomes.
        lost: u64,
    },
}

/// The outcome of an event. Fields that could not be read from the row are null.
#[derive(Debug, Serialize, Deserialize)]
pub struct Entry<'a> {
    /// The time of the outcome, in UTC (RFC 3339).
    pub at: Cow<'a, str>,
    /// The event's position, as in the `postrider_position` header.
    pub position: Cow<'a, str>,
    /// The id of the message, if the row could be mapped to one.
    pub message_id: Option<Cow<'a, str>>,
    /// The type of the event's aggregate.
    pub aggregate_type: Option<Cow<'a, str>>,
    /// The id of the event's aggregate.
    pub aggregate_id: Option<Cow<'a, str>>,
    /// The type of the event.
    pub event_type: Option<Cow<'a, str>>,
    /// `delivered`, `unrouted`, `retried`, `held` or `quarantined`.
    pub verdict: Cow<'a, str>,
    /// Why the event was retried, held or quarantined. The metrics use the same labels.
    pub reason: Option<Cow<'a, str>>,
    /// Milliseconds from the commit to the outcome.
    pub delay_ms: u64,
}

/// Broadcasts outcomes to the connected readers.
#[derive(Debug, Default)]
pub(crate) struct Events {
    readers: Mutex<Vec<Arc<Reader>>>,
    /// The length of `readers`, which the main loop can check without locking.
    count: AtomicUsize,
    /// Set when no more outcomes will follow.
    closed: AtomicBool,
}

#[derive(Debug)]
struct Reader {
    filter: Filter,
    /// The reader gets no aggregate ids and no message ids.
    is_anonymous: bool,
    buffer: Mutex<Buffer>,
    has_lines: Notify,
}

#[derive(Debug, Default)]
struct Buffer {
    lines: Vec<u8>,
    lost: u64,
}

impl Events {
    pub(crate) fn has_readers(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0
    }

    /// Appends `outcomes` to the buffer of each reader whose filter matches. `unix_us` is the current time.
    pub(crate) fn broadcast(&self, unix_us: i64, outcomes: &[Outcome]) {
        let at = rfc3339_us(unix_us).unwrap_or_default();
        for reader in self.readers.lock().iter() {
            let mut buffer = reader.buffer.lock();
            for outcome in outcomes.iter().filter(|outcome| reader.filter.matches(outcome)) {
                buffer.add(&at, unix_us, outcome, reader.is_anonymous);
            }
            if !buffer.lines.is_empty() {
                reader.has_lines.notify_one();
            }
        }
    }

    /// Ends each reader's stream after the lines that are already buffered.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        for reader in self.readers.lock().iter() {
            reader.has_lines.notify_one();
        }
    }

    /// Adds a reader, or returns `None` if there are too many.
    pub(crate) fn subscribe(self: &Arc<Self>, filter: Filter, is_anonymous: bool) -> Option<Subscription> {
        let mut readers = self.readers.lock();
        if readers.len() >= READERS_MAX {
            return None;
        }
        let reader =
            Arc::new(Reader { filter, is_anonymous, buffer: Mutex::default(), has_lines: Notify::new() });
        readers.push(Arc::clone(&reader));
        self.count.store(readers.len(), Ordering::Relaxed);
        Some(Subscription { events: Arc::clone(self), reader, next: Instant::now() })
    }
}

impl Buffer {
    fn add(&mut self, at: &str, unix_us: i64, outcome: &Outcome, is_anonymous: bool) {
        if self.lines.len() >= BUFFER_BYTES {
            self.lost += 1;
            return;
        }
        let (verdict, reason) = outcome.fate.words();
        let aggregate = outcome.aggregate.as_ref().map(postrider_relay::AggregateKey::parts);
        let delay_us = unix_us.saturating_sub(outcome.committed_us);
        self.push(&Line::Event(Entry {
            at: at.into(),
            position: outcome.position.to_string().into(),
            message_id: outcome.message_id.as_deref().filter(|_| !is_anonymous).map(truncate),
            aggregate_type: aggregate.map(|(kind, _)| truncate(kind)),
            aggregate_id: aggregate.filter(|_| !is_anonymous).map(|(_, id)| truncate(id)),
            event_type: outcome.event_type.as_deref().map(truncate),
            verdict: verdict.into(),
            reason: reason.map(|reason| reason.as_str().into()),
            delay_ms: u64::try_from(delay_us / 1000).unwrap_or(0),
        }));
    }

    fn push(&mut self, line: &Line<'_>) {
        serde_json::to_writer(&mut self.lines, line).expect("writing to a Vec cannot fail");
        self.lines.push(b'\n');
    }

    /// Takes the buffered lines, followed by a [`Line::Lost`] if any were dropped.
    fn take(&mut self) -> Vec<u8> {
        if self.lost > 0 {
            let lost = std::mem::take(&mut self.lost);
            self.push(&Line::Lost { lost });
        }
        std::mem::take(&mut self.lines)
    }
}

/// A reader's handle. Dropping it removes the reader.
#[derive(Debug)]
pub(crate) struct Subscription {
    events: Arc<Events>,
    reader: Arc<Reader>,
    next: Instant,
}

impl Subscription {
    /// Waits for the next chunk, which consists of complete lines. Returns `None` at the end of the stream.
    pub(crate) async fn next(&mut self) -> Option<Vec<u8>> {
        sleep_until(self.next).await;
        // Loop, because a notification may be left over from lines that were already taken.
        let lines = loop {
            let closed = self.events.closed.load(Ordering::Acquire);
            let lines = self.reader.buffer.lock().take();
            if !lines.is_empty() {
                break lines;
            }
            if closed {
                return None;
            }
            if timeout(KEEPALIVE_INTERVAL, self.reader.has_lines.notified()).await.is_err() {
                break b"\n".to_vec();
            }
        };
        self.next = Instant::now() + CHUNK_INTERVAL;
        Some(lines)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut readers = self.events.readers.lock();
        readers.retain(|reader| !Arc::ptr_eq(reader, &self.reader));
        self.events.count.store(readers.len(), Ordering::Relaxed);
    }
}

fn truncate(text: &str) -> Cow<'_, str> {
    match text.char_indices().nth(TEXT_CHARS_MAX) {
        None => text.into(),
        Some((end, _)) => format!("{}…", &text[..end]).into(),
    }
}

#[cfg(test)]
mod tests;
