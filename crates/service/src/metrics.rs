//! Prometheus metrics. This is the only module of the binary that registers series.
//!
//! Every series of the relay itself exists from the start, so that `rate()` sees the first increment. Most values are copied from
//! the current [`Health`] at each scrape. Only histograms and outages are accumulated here.

#![expect(clippy::disallowed_macros, reason = "this is the one module that registers series")]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use metrics::{Counter, Histogram, with_local_recorder};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle, PrometheusRecorder};
use parking_lot::Mutex;
use postrider_postgres::Server;
use postrider_rabbitmq::OutageKind;
use postrider_relay::{Delivered, Ignored, Reason};

use crate::health::{Health, NotReady, SlotFigures, Source, Waiting};

pub mod consumers;
mod list;

use list::{
    CANARY_AGE_SECONDS, CANARY_SECONDS, CONSUMERS_HOLDING, DELIVERY_SECONDS, GAPS, HEADERS_DROPPED, HELD,
    IGNORED, IN_FLIGHT_BYTES, IN_FLIGHT_EVENTS, INFO, LAG_SECONDS, LEFT_OUT_ROWS, OLDEST_PENDING_SECONDS,
    OLDEST_SPILLED_SECONDS, OLDEST_UNCONFIRMED_SECONDS, PENDING_EVENTS, PRUNING_STOPPED, PUBLISH_SECONDS,
    PUBLISHED, QUARANTINE_EVENTS, QUARANTINED, READY, RECOVERIES, RETRIED, SCHEDULED_EVENTS,
    SCHEDULED_LATE_SECONDS, SESSIONS, SLOT_LAG_BYTES, SLOT_RETAINED_BYTES, SLOT_SAFE_BYTES, SLOT_WAL_STATUS,
    SPANS, SPILL_LIMIT_BYTES, SPILLED_BYTES, SPILLED_EVENTS, TABLE_UNREAD, UNMARKED_ROWS, UNREPORTED_EVENTS,
    UNROUTED,
};
pub use list::{Kind, METRICS, Metric};

/// The server that a metric or a finding concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// PostgreSQL.
    Postgres,
    /// RabbitMQ.
    Broker,
}

impl Side {
    /// The value of the metrics' label.
    pub fn as_str(self) -> &'static str {
        match self {
            Side::Postgres => "postgres",
            Side::Broker => "broker",
        }
    }
}

/// What became of an OpenTelemetry span.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SpanResult {
    Exported,
    Dropped,
    Failed,
}

/// Every pair of labels that [`Metrics::count_outage`] is called with.
fn outage_labels() -> impl Iterator<Item = (Side, &'static str)> {
    use OutageKind::{Broken, Closed, Exchange, Login, Silent, Tls, Unreachable, Vhost};
    let broker = [Unreachable, Tls, Login, Vhost, Exchange, Silent, Closed, Broken];
    let postgres = ["outage", "standby"].map(|reason| (Side::Postgres, reason));
    postgres.into_iter().chain(broker.map(|kind| (Side::Broker, kind.as_str())))
}

/// The values of `pg_replication_slots.wal_status`.
const WAL_STATUSES: [&str; 4] = ["reserved", "extended", "unreserved", "lost"];

/// The registry behind `/metrics`.
pub struct Metrics {
    recorder: PrometheusRecorder,
    handle: PrometheusHandle,
    publish_seconds: Histogram,
    delivery_seconds: Histogram,
    canary_seconds: Histogram,
    /// When the wait for the next test event began; `None` while the canary is inactive.
    canary_waiting_since: Mutex<Option<Instant>>,
    /// Histogram samples recorded since the last upkeep.
    buffered_samples: AtomicUsize,
    /// The tables whose series of `postrider_table_unread` is 1.
    unread_tables: Mutex<Vec<String>>,
}

/// The exporter buffers histogram samples until its upkeep runs. This bounds that buffer if nobody scrapes.
const UPKEEP_EVERY: usize = 8192;

impl Metrics {
    /// Registers every series with the label `slot`.
    pub fn new(slot: &str) -> Self {
        let mut builder = PrometheusBuilder::new().add_global_label("slot", slot);
        for metric in METRICS {
            if let Kind::Histogram { buckets } = metric.kind {
                let name = Matcher::Full(metric.name.to_owned());
                builder = builder.set_buckets_for_metric(name, buckets).expect("there are buckets");
            }
        }
        let recorder = builder.build_recorder();
        let handle = recorder.handle();
        let histogram = |name: &'static str| with_local_recorder(&recorder, || metrics::histogram!(name));
        let metrics = Self {
            publish_seconds: histogram(PUBLISH_SECONDS.name),
            delivery_seconds: histogram(DELIVERY_SECONDS.name),
            canary_seconds: histogram(CANARY_SECONDS.name),
            canary_waiting_since: Mutex::new(None),
            buffered_samples: AtomicUsize::new(0),
            unread_tables: Mutex::default(),
            recorder,
            handle,
        };
        metrics.describe();
        metrics.register_series();
        metrics
    }

    /// Names the database in `postrider_info`, by which alerts tell deployments with equal slot names apart.
    ///
    /// The name comes from the configuration, so that it is known while the database is unreachable.
    pub(crate) fn set_database(&self, server: &Server) {
        let labels = [("database", database_label(server))];
        with_local_recorder(&self.recorder, || metrics::gauge!(INFO.name, &labels).set(1.0));
    }

    /// Records the latencies of events that were confirmed together.
    pub(crate) fn delivered(&self, delivered: &Delivered) {
        let events = delivered.delivery.len();
        self.publish_seconds.record_many(delivered.publish, events);
        for delivery in &delivered.delivery {
            self.delivery_seconds.record(*delivery);
        }
        self.count_samples(events);
    }

    /// Records the latency of a test event.
    pub(crate) fn canary(&self, latency: Duration) {
        *self.canary_waiting_since.lock() = Some(Instant::now());
        self.canary_seconds.record(latency);
        self.count_samples(1);
    }

    /// Starts or stops the canary's age gauge. Starting it again does not reset it.
    pub(crate) fn set_canary_active(&self, active: bool) {
        let mut since = self.canary_waiting_since.lock();
        *since = active.then(|| since.unwrap_or_else(Instant::now));
    }

    /// Whether the canary's age gauge is running.
    pub(crate) fn is_canary_active(&self) -> bool {
        self.canary_waiting_since.lock().is_some()
    }

    /// Counts histogram samples, and runs the upkeep when enough have accumulated.
    fn count_samples(&self, values: usize) {
        if self.buffered_samples.fetch_add(values, Ordering::Relaxed) + values >= UPKEEP_EVERY {
            self.buffered_samples.store(0, Ordering::Relaxed);
            self.handle.run_upkeep();
        }
    }

    /// Counts a lost connection or a failure to connect.
    pub(crate) fn count_outage(&self, side: Side, reason: &'static str) {
        self.counter(&SESSIONS, &[("side", side.as_str()), ("reason", reason)]).increment(1);
    }

    /// Counts a recovery started by `recover.auto`.
    pub(crate) fn count_recovery(&self) {
        self.counter(&RECOVERIES, &[]).increment(1);
    }

    pub(crate) fn count_spans(&self, result: SpanResult, spans: usize) {
        let result = match result {
            SpanResult::Exported => "exported",
            SpanResult::Dropped => "dropped",
            SpanResult::Failed => "failed",
        };
        self.counter(&SPANS, &[("result", result)]).increment(spans as u64);
    }

    pub(crate) fn count_left_out_rows(&self, rows: u64) {
        self.counter(&LEFT_OUT_ROWS, &[]).increment(rows);
    }

    pub(crate) fn set_consumers_holding(&self, consumers: usize) {
        self.set_gauge(&CONSUMERS_HOLDING, &[], float(consumers as u64));
    }

    pub(crate) fn set_pruning_stopped(&self, is_stopped: bool) {
        self.set_gauge(&PRUNING_STOPPED, &[], f64::from(is_stopped));
    }

    pub(crate) fn set_unmarked_rows(&self, rows: u64) {
        self.set_gauge(&UNMARKED_ROWS, &[], float(rows));
    }

    /// Sets the gauges of spilled and scheduled events.
    pub(crate) fn set_waiting(&self, Waiting { spilled, scheduled }: Waiting) {
        self.set_gauge(&SPILLED_EVENTS, &[], float(spilled.events));
        self.set_gauge(&SPILLED_BYTES, &[], float(spilled.bytes));
        self.set_gauge(&SPILL_LIMIT_BYTES, &[], float(spilled.limit_bytes));
        self.set_gauge(&OLDEST_SPILLED_SECONDS, &[], spilled.oldest_s.unwrap_or_default());
        self.set_gauge(&SCHEDULED_EVENTS, &[], float(scheduled.events));
        self.set_gauge(&SCHEDULED_LATE_SECONDS, &[], scheduled.late_s);
    }

    /// Renders all metrics in the Prometheus text format, taking current values from `health`.
    pub(crate) fn render(&self, health: &Health, source: Source) -> String {
        self.update(health, source);
        self.handle.render()
    }

    fn update(&self, health: &Health, source: Source) {
        let current = health.ready.map_or_else(NotReady::as_str, |()| "ready");
        for state in NotReady::ALL.map(NotReady::as_str).into_iter().chain(["ready"]) {
            self.set_gauge(&READY, &[("reason", state)], f64::from(state == current));
        }
        let canary_age = self.canary_waiting_since.lock().map_or(0.0, |since| since.elapsed().as_secs_f64());
        self.set_gauge(&CANARY_AGE_SECONDS, &[], canary_age);
        if let Some(relay) = &health.relay {
            let counters = &relay.counters;
            self.counter(&PUBLISHED, &[]).absolute(counters.published);
            self.counter(&HEADERS_DROPPED, &[]).absolute(counters.headers_dropped);
            self.counter(&UNROUTED, &[]).absolute(counters.unrouted);
            let by_reason = [
                (&RETRIED, &counters.retried),
                (&HELD, &counters.held),
                (&QUARANTINED, &counters.quarantined),
            ];
            for (metric, counts) in by_reason {
                for (reason, count) in counts {
                    self.counter(metric, &[("reason", reason.as_str())]).absolute(*count);
                }
            }
            for (op, count) in &counters.ignored {
                self.counter(&IGNORED, &[("op", op)]).absolute(*count);
            }
            self.set_gauge(&IN_FLIGHT_EVENTS, &[], float(relay.in_flight_events as u64));
            self.set_gauge(&IN_FLIGHT_BYTES, &[], float(relay.in_flight_bytes as u64));
            self.set_gauge(&OLDEST_UNCONFIRMED_SECONDS, &[], relay.oldest.unwrap_or_default().as_secs_f64());
            self.set_gauge(&UNREPORTED_EVENTS, &[], float(relay.unreported_events));
            self.set_gauge(&QUARANTINE_EVENTS, &[], float(relay.quarantine_events));
        }
        self.set_gauge(&LAG_SECONDS, &[], health.lag_or_bound(source).as_secs_f64());
        self.set_gauge(&GAPS, &[], float(health.slot.as_ref().map_or(0, |slot| slot.gaps)));
        self.update_unread_tables(health.slot.as_ref().map_or(&[], |slot| &slot.unread_tables));
        self.update_wal(health.wal(source));
        let pending = source.pending().unwrap_or_default();
        self.set_gauge(&PENDING_EVENTS, &[], float(pending.events));
        self.set_gauge(&OLDEST_PENDING_SECONDS, &[], pending.oldest().as_secs_f64());
    }

    /// A series cannot be deleted, so that of a table which is read again becomes 0.
    fn update_unread_tables(&self, unread: &[String]) {
        let mut reported = self.unread_tables.lock();
        for table in reported.iter().chain(unread) {
            let (labels, value) = ([("table", table.clone())], f64::from(unread.contains(table)));
            with_local_recorder(&self.recorder, || metrics::gauge!(TABLE_UNREAD.name, &labels).set(value));
        }
        unread.clone_into(&mut reported);
    }

    /// Without a slot, as after a switch to polling, the gauges have values that raise no alert.
    fn update_wal(&self, slot: Option<&SlotFigures>) {
        self.set_gauge(&SLOT_LAG_BYTES, &[], slot.and_then(SlotFigures::lag_bytes).map_or(0.0, float));
        let retained = slot.and_then(SlotFigures::retained_bytes).map_or(0.0, float);
        self.set_gauge(&SLOT_RETAINED_BYTES, &[], retained);
        // Zero would wrongly signal that the slot is about to be invalidated.
        let safe = slot.and_then(|slot| slot.safe_bytes).map_or(f64::INFINITY, signed_float);
        self.set_gauge(&SLOT_SAFE_BYTES, &[], safe);
        for status in WAL_STATUSES {
            let current = slot.and_then(|slot| slot.wal_status.as_deref()) == Some(status);
            self.set_gauge(&SLOT_WAL_STATUS, &[("status", status)], f64::from(current));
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

    /// Starts the counters, and the gauges without labels, at zero.
    fn register_series(&self) {
        self.set_consumers_holding(0);
        self.set_pruning_stopped(false);
        for metric in [&PUBLISHED, &UNROUTED, &HEADERS_DROPPED, &RECOVERIES, &LEFT_OUT_ROWS] {
            self.counter(metric, &[]).absolute(0);
        }
        for reason in Reason::ALL {
            for metric in [&RETRIED, &HELD, &QUARANTINED] {
                self.counter(metric, &[("reason", reason.as_str())]).absolute(0);
            }
        }
        for result in [SpanResult::Exported, SpanResult::Dropped, SpanResult::Failed] {
            self.count_spans(result, 0);
        }
        for op in Ignored::WORDS {
            self.counter(&IGNORED, &[("op", op)]).absolute(0);
        }
        self.set_gauge(&TABLE_UNREAD, &[], 0.0);
        for (side, reason) in outage_labels() {
            self.counter(&SESSIONS, &[("side", side.as_str()), ("reason", reason)]).absolute(0);
        }
        for metric in
            METRICS.iter().filter(|metric| matches!(metric.kind, Kind::Gauge) && metric.labels.is_empty())
        {
            self.set_gauge(metric, &[], 0.0);
        }
    }

    /// Returns the series of a counter, and registers it at its first use.
    fn counter(&self, metric: &Metric, labels: &[(&'static str, &'static str)]) -> Counter {
        with_local_recorder(&self.recorder, || metrics::counter!(metric.name, labels))
    }

    fn set_gauge(&self, metric: &Metric, labels: &[(&'static str, &'static str)], value: f64) {
        with_local_recorder(&self.recorder, || metrics::gauge!(metric.name, labels).set(value));
    }
}

/// Returns `host:port/database`. The relays of one deployment may differ in their role and the order of hosts.
fn database_label(server: &Server) -> String {
    let (url, database) = (server.redacted(), format!("/{}", server.database()));
    let address = url.strip_prefix(&format!("postgres://{}@", server.user())).unwrap_or(&url);
    let mut hosts: Vec<_> = address.strip_suffix(&database).unwrap_or(address).split(',').collect();
    hosts.sort_unstable();
    hosts.join(",") + &database
}

#[expect(clippy::cast_precision_loss, reason = "a gauge is a float")]
fn float(number: u64) -> f64 {
    number as f64
}

#[expect(clippy::cast_precision_loss, reason = "a gauge is a float")]
fn signed_float(number: i64) -> f64 {
    number as f64
}

#[cfg(test)]
mod tests;
