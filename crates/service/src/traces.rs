//! Exports an OpenTelemetry span for each event that has a sampled trace context.
//!
//! The main loop only puts outcomes into a bounded queue, and drops them if it is full. Another thread builds the
//! spans and talks to the collector. The SDK's batch processor is not used, because it would build the spans on the
//! main loop's thread and does not tell how many it has dropped.

mod client;
mod settings;
mod span;

use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::trace::SpanExporter as _;
use postrider_relay::TracedEvent;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tracing::{error, info, warn};

use crate::metrics::{Metrics, SpanResult};
use client::Client;
use settings::Settings;
use span::Spans;

/// The longest that a shutdown waits for the remaining spans.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum interval between two warnings about the same kind of loss.
const WARN_EVERY: Duration = Duration::from_secs(300);

/// An outcome and its time.
type Ended = (TracedEvent, SystemTime);

/// The main loop's end of the queue.
pub(crate) struct Traces {
    queue: SyncSender<Ended>,
    /// Closed when the thread has exported everything.
    finished: oneshot::Receiver<()>,
    metrics: Arc<Metrics>,
    warned: Option<Instant>,
}

impl Traces {
    /// Starts the exporter if the `OTEL_*` variables ask for it.
    ///
    /// Unusable values are only logged. Platforms set these variables for all programs, and they must not stop delivery.
    pub(crate) fn start(slot: &str, metrics: &Arc<Metrics>) -> Option<Self> {
        let settings =
            Settings::read(|name| std::env::var_os(name).map(|value| value.to_string_lossy().into()));
        let started = settings.transpose()?.and_then(|settings| Self::spawn(settings, slot, metrics));
        started.inspect_err(|error| error!("traces are not exported: {error:#}")).ok()
    }

    fn spawn(settings: Settings, slot: &str, metrics: &Arc<Metrics>) -> anyhow::Result<Self> {
        let client = Arc::new(Client::new(&settings)?);
        let spans = Spans::new(slot, settings.service_name.as_deref());
        let mut exporter = SpanExporter::builder()
            .with_http()
            .with_protocol(Protocol::HttpBinary)
            .with_endpoint(settings.endpoint.as_str())
            .with_timeout(settings.timeout)
            .with_shared_http_client(client.clone())
            .build()?;
        exporter.set_resource(&spans.resource);
        let (queue, outcomes) = sync_channel(settings.queue_spans);
        let (done, finished) = oneshot::channel();
        // The path and the query can contain a key.
        info!(collector = settings.endpoint.authority(), "exporting traces");
        let worker = Worker { settings, spans, exporter, client, metrics: Arc::clone(metrics) };
        let thread = std::thread::Builder::new().name("traces".to_owned()).spawn(move || {
            match tokio::runtime::Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    worker.run(&runtime, &outcomes);
                    // Dropping it would wait for a DNS lookup that has timed out.
                    runtime.shutdown_background();
                }
                Err(error) => error!("traces are not exported: failed to start a runtime: {error}"),
            }
            drop(done);
        });
        thread.context("start a thread")?;
        Ok(Self { queue, finished, metrics: Arc::clone(metrics), warned: None })
    }

    /// Queues outcomes that have just happened. It never waits.
    pub(crate) fn export(&mut self, events: Vec<TracedEvent>) {
        if events.is_empty() {
            return;
        }
        let now = SystemTime::now();
        let dropped = events.into_iter().filter_map(|event| self.queue.try_send((event, now)).err()).count();
        if dropped > 0 {
            self.metrics.count_spans(SpanResult::Dropped, dropped);
            if is_warning_due(&mut self.warned) {
                warn!("spans are being dropped, because the collector does not take them fast enough");
            }
        }
    }

    /// Waits briefly for the queued spans to be exported.
    pub(crate) async fn close(self, limit: Duration) {
        drop(self.queue);
        if tokio::time::timeout(limit.min(FLUSH_TIMEOUT), self.finished).await.is_err() {
            warn!("the last spans were not exported in time");
        }
    }
}

fn is_warning_due(last: &mut Option<Instant>) -> bool {
    let is_due = last.is_none_or(|at| at.elapsed() >= WARN_EVERY);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}

/// The exporting thread's state.
struct Worker {
    settings: Settings,
    spans: Spans,
    exporter: SpanExporter,
    client: Arc<Client>,
    metrics: Arc<Metrics>,
}

impl Worker {
    /// Exports batches until the queue is closed and empty.
    fn run(&self, runtime: &Runtime, outcomes: &Receiver<Ended>) {
        let mut warned = None;
        while let Ok(first) = outcomes.recv() {
            let deadline = Instant::now() + self.settings.delay;
            let next = || outcomes.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok();
            let batch =
                std::iter::once(first).chain(std::iter::from_fn(next)).take(self.settings.batch_spans);
            let batch: Vec<_> = batch.filter_map(|(event, end)| self.spans.build(event, end)).collect();
            let count = batch.len();
            if count == 0 {
                continue;
            }
            let result = runtime.block_on(self.exporter.export(batch));
            self.metrics
                .count_spans(if result.is_ok() { SpanResult::Exported } else { SpanResult::Failed }, count);
            if let Err(error) = result
                && is_warning_due(&mut warned)
            {
                let cause = self.client.last_error().unwrap_or_else(|| error.to_string());
                warn!(spans = count, "failed to export spans: {cause}");
            }
        }
    }
}
