//! The metrics: one list of names, and the only place where a series is made.
//!
//! Every series is there from the start, so that a rate has a zero to start from. Counters that the
//! core keeps are taken over as they stand; only the histograms and the sessions are counted here.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use metrics::{Counter, Gauge, Histogram, with_local_recorder};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle, PrometheusRecorder};
use postrider_rabbitmq::OutageKind;
use postrider_relay::{Delivered, Ignored, Reason};

use crate::http::health::{Health, NotReady};

mod list;

use list::{
    CANARY_AGE_SECONDS, CANARY_SECONDS, DELIVERY_SECONDS, HEADERS_DROPPED, HELD, IGNORED, IN_FLIGHT_BYTES,
    IN_FLIGHT_EVENTS, OLDEST_UNCONFIRMED_SECONDS, PUBLISH_SECONDS, PUBLISHED, QUARANTINE_EVENTS, QUARANTINED,
    READY, RETRIED, SESSIONS, SLOT_LAG_BYTES, SLOT_RETAINED_BYTES, SLOT_SAFE_BYTES, SLOT_WAL_STATUS,
    UNREPORTED_EVENTS, UNROUTED,
};
pub(crate) use list::{Kind, METRICS, Metric};

/// The two peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Postgres,
    Broker,
}

impl Side {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Side::Postgres => "postgres",
            Side::Broker => "broker",
        }
    }
}

/// Why a connection ended or did not come about: the words [`Metrics::session`] is called with.
fn session_reasons() -> impl Iterator<Item = (Side, &'static str)> {
    use OutageKind::{Broken, Closed, Exchange, Login, Silent, Tls, Unreachable, Vhost};
    let broker = [Unreachable, Tls, Login, Vhost, Exchange, Silent, Closed, Broken];
    let postgres = ["outage", "standby"].map(|reason| (Side::Postgres, reason));
    postgres.into_iter().chain(broker.map(|kind| (Side::Broker, kind.as_str())))
}

/// What `pg_replication_slots` has as `wal_status`.
const WAL_STATUSES: [&str; 4] = ["reserved", "extended", "unreserved", "lost"];

/// The series, and the page they are read from.
pub(crate) struct Metrics {
    recorder: PrometheusRecorder,
    page: PrometheusHandle,
    publish_seconds: Histogram,
    delivery_seconds: Histogram,
    canary_seconds: Histogram,
    /// Since when a test event is awaited, if one is.
    canary_awaited: Mutex<Option<Instant>>,
    /// What the histograms have taken since their last upkeep.
    taken: AtomicUsize,
}

/// A histogram keeps what it takes until its upkeep: after so many, that is done.
const UPKEEP_EVERY: usize = 8192;

impl Metrics {
    /// Every series at zero, labelled with the slot.
    pub(crate) fn new(slot: &str) -> Self {
        let mut builder = PrometheusBuilder::new().add_global_label("slot", slot);
        for metric in METRICS {
            if let Kind::Histogram { buckets } = metric.kind {
                let name = Matcher::Full(metric.name.to_owned());
                builder = builder.set_buckets_for_metric(name, buckets).expect("there are buckets");
            }
        }
        let recorder = builder.build_recorder();
        let page = recorder.handle();
        let histogram = |metric| with_local_recorder(&recorder, || new_histogram(metric));
        let metrics = Self {
            publish_seconds: histogram(&PUBLISH_SECONDS),
            delivery_seconds: histogram(&DELIVERY_SECONDS),
            canary_seconds: histogram(&CANARY_SECONDS),
            canary_awaited: Mutex::new(None),
            taken: AtomicUsize::new(0),
            recorder,
            page,
        };
        metrics.describe();
        metrics.zero();
        metrics
    }

    /// Events of one window were confirmed together.
    pub(crate) fn delivered(&self, delivered: &Delivered) {
        let events = delivered.delivery.len();
        self.publish_seconds.record_many(delivered.publish, events);
        for delivery in &delivered.delivery {
            self.delivery_seconds.record(*delivery);
        }
        self.took(events);
    }

    /// A test event has arrived.
    pub(crate) fn canary(&self, took: Duration) {
        *self.canary_since() = Some(Instant::now());
        self.canary_seconds.record(took);
        self.took(1);
    }

    /// From now on test events are awaited, or none is; if they were before, nothing changes.
    pub(crate) fn await_canary(&self, awaited: bool) {
        let mut since = self.canary_since();
        *since = awaited.then(|| since.unwrap_or_else(Instant::now));
    }

    /// Whether test events are awaited.
    pub(crate) fn canary_is_awaited(&self) -> bool {
        self.canary_since().is_some()
    }

    fn canary_since(&self) -> MutexGuard<'_, Option<Instant>> {
        self.canary_awaited.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The histograms have taken so many values.
    fn took(&self, values: usize) {
        if self.taken.fetch_add(values, Ordering::Relaxed) + values >= UPKEEP_EVERY {
            self.taken.store(0, Ordering::Relaxed);
            self.page.run_upkeep();
        }
    }

    /// A connection ended or did not come about.
    pub(crate) fn session(&self, side: Side, reason: &'static str) {
        let labels = [("side", side.as_str()), ("reason", reason)];
        self.with_counter(&SESSIONS, &labels, |counter| counter.increment(1));
    }

    /// The page, with gauges and the core's counters as `health` has them.
    pub(crate) fn render(&self, health: &Health) -> String {
        self.update(health);
        self.page.render()
    }

    fn update(&self, health: &Health) {
        for (reason, value) in ready(health) {
            self.set(&READY, &[("reason", reason)], value);
        }
        let canary_age = self.canary_since().map_or(0.0, |since| since.elapsed().as_secs_f64());
        self.set(&CANARY_AGE_SECONDS, &[], canary_age);
        if let Some(relay) = &health.relay {
            let counters = &relay.counters;
            self.total(&PUBLISHED, &[], counters.published);
            self.total(&HEADERS_DROPPED, &[], counters.headers_dropped);
            self.total(&UNROUTED, &[], counters.unrouted);
            let by_reason = [
                (&RETRIED, &counters.retried),
                (&HELD, &counters.held),
                (&QUARANTINED, &counters.quarantined),
            ];
            for (metric, counts) in by_reason {
                for (reason, count) in counts {
                    self.total(metric, &[("reason", reason.as_str())], *count);
                }
            }
            for (op, count) in &counters.ignored {
                self.total(&IGNORED, &[("op", op)], *count);
            }
            self.set(&IN_FLIGHT_EVENTS, &[], float(relay.in_flight_events as u64));
            self.set(&IN_FLIGHT_BYTES, &[], float(relay.in_flight_bytes as u64));
            self.set(&OLDEST_UNCONFIRMED_SECONDS, &[], relay.oldest.unwrap_or_default().as_secs_f64());
            self.set(&UNREPORTED_EVENTS, &[], float(relay.unreported_events));
            self.set(&QUARANTINE_EVENTS, &[], float(relay.quarantine_events));
        }
        if let Some(slot) = &health.slot {
            let figures = [
                (&SLOT_LAG_BYTES, slot.lag_bytes().map(float)),
                (&SLOT_RETAINED_BYTES, slot.retained_bytes().map(float)),
                (&SLOT_SAFE_BYTES, Some(slot.safe_bytes.map_or(f64::INFINITY, signed_float))),
            ];
            for (metric, value) in figures {
                if let Some(value) = value {
                    self.set(metric, &[], value);
                }
            }
            for status in WAL_STATUSES {
                let present = slot.wal_status.as_deref() == Some(status);
                self.set(&SLOT_WAL_STATUS, &[("status", status)], f64::from(u8::from(present)));
            }
        }
    }

    fn describe(&self) {
        with_local_recorder(&self.recorder, || {
            for metric in METRICS {
                match metric.kind {
                    Kind::Counter => metrics::describe_counter!(metric.name, metric.help),
                    Kind::Gauge => metrics::describe_gauge!(metric.name, metric.help),
                    Kind::Histogram { .. } => metrics::describe_histogram!(metric.name, metric.help),
                }
            }
        });
    }

    fn zero(&self) {
        for metric in [&PUBLISHED, &UNROUTED, &HEADERS_DROPPED] {
            self.total(metric, &[], 0);
        }
        for reason in Reason::ALL {
            for metric in [&RETRIED, &HELD, &QUARANTINED] {
                self.total(metric, &[("reason", reason.as_str())], 0);
            }
        }
        for op in Ignored::WORDS {
            self.total(&IGNORED, &[("op", op)], 0);
        }
        for (side, reason) in session_reasons() {
            self.total(&SESSIONS, &[("side", side.as_str()), ("reason", reason)], 0);
        }
        for metric in
            METRICS.iter().filter(|metric| matches!(metric.kind, Kind::Gauge) && metric.labels.is_empty())
        {
            self.set(metric, &[], 0.0);
        }
        for status in WAL_STATUSES {
            self.set(&SLOT_WAL_STATUS, &[("status", status)], 0.0);
        }
        // Unknown is not "nothing left".
        self.set(&SLOT_SAFE_BYTES, &[], f64::INFINITY);
        self.set(&READY, &[("reason", "ready")], 0.0);
        for reason in NotReady::ALL {
            self.set(&READY, &[("reason", reason.as_str())], 0.0);
        }
    }

    fn total(&self, metric: &Metric, labels: &[(&'static str, &'static str)], total: u64) {
        self.with_counter(metric, labels, |counter| counter.absolute(total));
    }

    fn with_counter(
        &self,
        metric: &Metric,
        labels: &[(&'static str, &'static str)],
        count: impl Fn(Counter),
    ) {
        with_local_recorder(&self.recorder, || count(new_counter(metric, labels)));
    }

    fn set(&self, metric: &Metric, labels: &[(&'static str, &'static str)], value: f64) {
        with_local_recorder(&self.recorder, || new_gauge(metric, labels).set(value));
    }
}

/// The states and which of them is the present one.
fn ready(health: &Health) -> impl Iterator<Item = (&'static str, f64)> {
    let present = health.ready.map_or_else(NotReady::as_str, |()| "ready");
    let states = NotReady::ALL.map(NotReady::as_str);
    ["ready"].into_iter().chain(states).map(move |state| (state, if state == present { 1.0 } else { 0.0 }))
}

#[expect(clippy::cast_precision_loss, reason = "a gauge is a float")]
fn float(number: u64) -> f64 {
    number as f64
}

#[expect(clippy::cast_precision_loss, reason = "a gauge is a float")]
fn signed_float(number: i64) -> f64 {
    number as f64
}

#[expect(clippy::disallowed_macros, reason = "this is the one file that makes series")]
fn new_counter(metric: &Metric, labels: &[(&'static str, &'static str)]) -> Counter {
    metrics::counter!(metric.name, labels)
}

#[expect(clippy::disallowed_macros, reason = "this is the one file that makes series")]
fn new_gauge(metric: &Metric, labels: &[(&'static str, &'static str)]) -> Gauge {
    metrics::gauge!(metric.name, labels)
}

#[expect(clippy::disallowed_macros, reason = "this is the one file that makes series")]
fn new_histogram(metric: &Metric) -> Histogram {
    metrics::histogram!(metric.name)
}

#[cfg(test)]
mod tests;
