//! Events as they pass, for those who watch: `/events`, and `postrider tail`, which reads it.
//!
//! Invariants: while nobody watches nothing is made, and the main loop waits for no reader: each has a buffer of
//! [`BUFFER_BYTES`], and what passes while that is full is lost to the reader and counted. No payload comes here.

mod client;
mod filter;
mod page;

use std::borrow::Cow;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use postrider_relay::{Outcome, rfc3339_us};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

pub(crate) use client::Client;
pub(crate) use filter::Filter;
pub(crate) use page::events;

/// So many may watch at once.
pub(crate) const READERS_MAX: usize = 4;
/// What is kept for a reader until it is sent: it bounds memory, and with [`PACE`] what a reader costs the relay.
const BUFFER_BYTES: usize = 128 << 10;
/// The shortest pause between two parts of the stream.
const PACE: Duration = Duration::from_millis(100);
/// After so long without an event an empty line is sent, by which both sides see that the other is there.
const IDLE: Duration = Duration::from_secs(10);
/// Longer texts are cut.
const TEXT_CHARS_MAX: usize = 1024;

/// A line of the stream. Keys are only ever added.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Line<'a> {
    /// What became of an event.
    Event(Entry<'a>),
    /// So many events have passed here that the reader was too slow for.
    Lost {
        /// How many.
        lost: u64,
    },
}

/// What became of an event.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Entry<'a> {
    /// When, in UTC (RFC 3339).
    pub(crate) at: Cow<'a, str>,
    /// Where the event stands in the log: the header `postrider_position`.
    pub(crate) position: Cow<'a, str>,
    /// Its id; null where the row does not tell, like the following.
    pub(crate) message_id: Option<Cow<'a, str>>,
    /// The first half of its aggregate.
    pub(crate) aggregate_type: Option<Cow<'a, str>>,
    /// The second half.
    pub(crate) aggregate_id: Option<Cow<'a, str>>,
    /// Its type.
    pub(crate) event_type: Option<Cow<'a, str>>,
    /// `delivered`, `unrouted`, `retried`, `held` or `quarantined`.
    pub(crate) verdict: Cow<'a, str>,
    /// Why, for the last three; as in the metrics.
    pub(crate) reason: Option<Cow<'a, str>>,
    /// From the commit until then, in milliseconds.
    pub(crate) delay_ms: u64,
}

/// Those who watch.
#[derive(Debug, Default)]
pub(crate) struct Events {
    readers: Mutex<Vec<Arc<Reader>>>,
    /// How many they are, for a main loop that takes no lock to see that there is none.
    count: AtomicUsize,
}

#[derive(Debug)]
struct Reader {
    filter: Filter,
    buffer: Mutex<Buffer>,
    news: Notify,
}

#[derive(Debug, Default)]
struct Buffer {
    lines: Vec<u8>,
    lost: u64,
}

impl Events {
    /// Whether somebody watches.
    pub(crate) fn are_watched(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0
    }

    /// This became of events, at this time in microseconds since the Unix epoch.
    pub(crate) fn tell(&self, unix_us: i64, outcomes: &[Outcome]) {
        let at = rfc3339_us(unix_us).unwrap_or_default();
        for reader in lock(&self.readers).iter() {
            let mut buffer = lock(&reader.buffer);
            for outcome in outcomes.iter().filter(|outcome| reader.filter.takes(outcome)) {
                buffer.add(&at, unix_us, outcome);
            }
            if !buffer.lines.is_empty() {
                reader.news.notify_one();
            }
        }
    }

    /// Begins to watch; `None` if too many do.
    pub(crate) fn watch(self: &Arc<Self>, filter: Filter) -> Option<Watching> {
        let mut readers = lock(&self.readers);
        if readers.len() >= READERS_MAX {
            return None;
        }
        let reader = Arc::new(Reader { filter, buffer: Mutex::default(), news: Notify::new() });
        readers.push(Arc::clone(&reader));
        self.count.store(readers.len(), Ordering::Relaxed);
        Some(Watching { events: Arc::clone(self), reader, next: Instant::now() })
    }
}

impl Buffer {
    fn add(&mut self, at: &str, unix_us: i64, outcome: &Outcome) {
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
            message_id: outcome.message_id.as_deref().map(cut),
            aggregate_type: aggregate.map(|(kind, _)| cut(kind)),
            aggregate_id: aggregate.map(|(_, id)| cut(id)),
            event_type: outcome.event_type.as_deref().map(cut),
            verdict: verdict.into(),
            reason: reason.map(|reason| reason.as_str().into()),
            delay_ms: u64::try_from(delay_us / 1000).unwrap_or(0),
        }));
    }

    fn push(&mut self, line: &Line<'_>) {
        serde_json::to_writer(&mut self.lines, line).expect("memory takes a line");
        self.lines.push(b'\n');
    }

    /// What there is for the reader; behind it, how much was lost.
    fn take(&mut self) -> Vec<u8> {
        if self.lost > 0 {
            let lost = std::mem::take(&mut self.lost);
            self.push(&Line::Lost { lost });
        }
        std::mem::take(&mut self.lines)
    }
}

/// Somebody who watches, until this is dropped.
#[derive(Debug)]
pub(crate) struct Watching {
    events: Arc<Events>,
    reader: Arc<Reader>,
    next: Instant,
}

impl Watching {
    /// The next part of the stream: whole lines.
    async fn next(&mut self) -> Vec<u8> {
        sleep_until(self.next).await;
        // A permit may be left of what was taken already.
        let lines = loop {
            let lines = lock(&self.reader.buffer).take();
            if !lines.is_empty() {
                break lines;
            }
            if timeout(IDLE, self.reader.news.notified()).await.is_err() {
                break b"\n".to_vec();
            }
        };
        self.next = Instant::now() + PACE;
        lines
    }
}

impl Drop for Watching {
    fn drop(&mut self) {
        let mut readers = lock(&self.events.readers);
        readers.retain(|reader| !Arc::ptr_eq(reader, &self.reader));
        self.events.count.store(readers.len(), Ordering::Relaxed);
    }
}

/// What is behind a lock is whole even if somebody panicked.
fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn cut(text: &str) -> Cow<'_, str> {
    match text.char_indices().nth(TEXT_CHARS_MAX) {
        None => text.into(),
        Some((end, _)) => format!("{}…", &text[..end]).into(),
    }
}

#[cfg(test)]
mod tests;
