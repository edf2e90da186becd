//! The consumer's counters. Applications can read them directly or through the `metrics` crate.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use super::series::{Counter, Gauge, Histogram};

/// The live counters of one consumer.
#[derive(Debug)]
pub struct ConsumerMetrics {
    pub(crate) handled: ReadableCounter,
    pub(crate) duplicates: ReadableCounter,
    pub(crate) mismatches: ReadableCounter,
    pub(crate) early: ReadableCounter,
    pub(crate) stale: ReadableCounter,
    pub(crate) retries: ReadableCounter,
    pub(crate) unique_violations: ReadableCounter,
    pub(crate) deferred: ReadableCounter,
    pub(crate) stopped: ReadableCounter,
    deliveries_in_progress: AtomicU32,
    retries_in_progress: AtomicU32,
    in_progress_metric: Gauge,
    connected: Gauge,
    handler_us: AtomicU64,
    handler_seconds: Histogram,
}

/// A snapshot of [`ConsumerMetrics`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Messages whose work was done and committed.
    pub handled: u64,
    /// Deliveries of messages that were already handled.
    pub duplicates: u64,
    /// Deliveries of a completed id with other content.
    pub mismatches: u64,
    /// Claims that found a predecessor missing. One message can count several times.
    pub early: u64,
    /// Deliveries whose sequence number was already passed.
    pub stale: u64,
    /// Failures that are followed by another attempt.
    pub retries: u64,
    /// Times that a message was stopped to wait for an operator.
    pub stopped: u64,
    /// Handler failures on a unique constraint, often a duplicate under another id.
    pub unique_violations: u64,
    /// Messages being handled now.
    pub in_progress: u64,
    /// The time spent in the handler.
    pub handler: Duration,
}

impl ConsumerMetrics {
    /// Registers every series, at zero, with the installed recorder.
    pub(crate) fn new(consumer: &str, queue: &str) -> Self {
        let labels = [("consumer", consumer.to_owned()), ("queue", queue.to_owned())];
        let counter = |name, help| {
            let metric = Counter::register(name, help, &labels);
            metric.increment(0);
            ReadableCounter { count: AtomicU64::new(0), metric }
        };
        let gauge = |name, help| {
            let metric = Gauge::register(name, help, &labels);
            metric.set(0.0);
            metric
        };
        Self {
            handled: counter("postrider_inbox_handled_total", "Messages whose work was committed."),
            duplicates: counter(
                "postrider_inbox_duplicates_total",
                "Deliveries of messages that were already handled.",
            ),
            mismatches: counter(
                "postrider_inbox_mismatches_total",
                "Deliveries of a handled id with different content.",
            ),
            early: counter(
                "postrider_inbox_early_total",
                "Claims that came before a predecessor. One message can count several times.",
            ),
            stale: counter(
                "postrider_inbox_stale_total",
                "Deliveries whose sequence number was already passed.",
            ),
            retries: counter(
                "postrider_inbox_retries_total",
                "Failures that are followed by another attempt.",
            ),
            unique_violations: counter(
                "postrider_inbox_unique_violations_total",
                "Handler failures on a unique constraint, often a duplicate under another id.",
            ),
            deferred: counter("postrider_inbox_deferred_total", "Messages stored as deferred."),
            stopped: counter("postrider_inbox_stopped_total", "Times that a deferred message was stopped."),
            deliveries_in_progress: AtomicU32::new(0),
            retries_in_progress: AtomicU32::new(0),
            in_progress_metric: gauge("postrider_inbox_in_progress", "Messages being handled now."),
            connected: gauge(
                "postrider_inbox_connected",
                "1 while consuming, 0 while waiting for the broker or the database.",
            ),
            handler_us: AtomicU64::new(0),
            handler_seconds: Histogram::register(
                "postrider_inbox_handler_seconds",
                "Handler duration, whether it succeeded or failed.",
                &labels,
            ),
        }
    }

    /// Returns the current values.
    pub fn counts(&self) -> Counts {
        Counts {
            handled: self.handled.get(),
            duplicates: self.duplicates.get(),
            mismatches: self.mismatches.get(),
            early: self.early.get(),
            stale: self.stale.get(),
            retries: self.retries.get(),
            stopped: self.stopped.get(),
            unique_violations: self.unique_violations.get(),
            in_progress: u64::from(self.deliveries_in_progress.load(Relaxed))
                + u64::from(self.retries_in_progress.load(Relaxed)),
            handler: Duration::from_micros(self.handler_us.load(Relaxed)),
        }
    }

    pub(crate) fn handler_took(&self, time: Duration) {
        self.handler_us.fetch_add(u64::try_from(time.as_micros()).unwrap_or(u64::MAX), Relaxed);
        self.handler_seconds.record(time.as_secs_f64());
    }

    /// Sets the number of deliveries in progress. The gauge also includes the retries of deferred messages.
    pub(crate) fn set_in_progress(&self, deliveries: usize) {
        let deliveries = u32::try_from(deliveries).unwrap_or(u32::MAX);
        let previous = self.deliveries_in_progress.swap(deliveries, Relaxed);
        self.in_progress_metric.increment(f64::from(deliveries) - f64::from(previous));
    }

    /// Counts the retry of a deferred message as in progress, until the result is dropped.
    pub(crate) fn start_retry(&self) -> RetryInProgress<'_> {
        self.retries_in_progress.fetch_add(1, Relaxed);
        self.in_progress_metric.increment(1.0);
        RetryInProgress(self)
    }

    pub(crate) fn connected(&self, connected: bool) {
        self.connected.set(f64::from(connected));
    }
}

pub(crate) struct RetryInProgress<'a>(&'a ConsumerMetrics);

impl Drop for RetryInProgress<'_> {
    fn drop(&mut self) {
        self.0.retries_in_progress.fetch_sub(1, Relaxed);
        self.0.in_progress_metric.increment(-1.0);
    }
}

/// A `metrics` counter whose value can also be read back.
#[derive(Debug)]
pub(crate) struct ReadableCounter {
    count: AtomicU64,
    metric: Counter,
}

impl ReadableCounter {
    pub(crate) fn increment(&self) {
        self.count.fetch_add(1, Relaxed);
        self.metric.increment(1);
    }

    fn get(&self) -> u64 {
        self.count.load(Relaxed)
    }
}
