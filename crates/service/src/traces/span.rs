//! Builds an event's span according to OpenTelemetry's semantic conventions for messaging and RabbitMQ.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{
    Span as _, SpanBuilder, SpanKind, Status, TraceContextExt as _, TracerProvider as _,
};
use opentelemetry::{Context, InstrumentationScope, Key, KeyValue};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider, Span, SpanData, SpanProcessor};
use parking_lot::Mutex;
use postrider_relay::{AggregateKey, EventSummary, TracedEvent};

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Longer texts from rows are cut, so that one row cannot make the collector refuse a whole batch.
const TEXT_BYTES_MAX: usize = 255;

/// Turns outcomes into finished spans.
pub(super) struct Spans {
    pub(super) resource: Resource,
    slot: Arc<str>,
    tracer: SdkTracer,
    last: LastSpan,
}

/// A span processor that keeps the span which has just ended.
#[derive(Clone, Debug, Default)]
struct LastSpan(Arc<Mutex<Option<SpanData>>>);

impl SpanProcessor for LastSpan {
    fn on_start(&self, _: &mut Span, _: &Context) {}

    fn on_end(&self, span: SpanData) {
        *self.0.lock() = Some(span);
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        Ok(())
    }
}

impl Spans {
    pub(super) fn new(slot: &str, service_name: Option<&str>) -> Self {
        let last = LastSpan::default();
        let provider = SdkTracerProvider::builder().with_span_processor(last.clone()).build();
        let tracer = provider
            .tracer_with_scope(InstrumentationScope::builder("postrider").with_version(VERSION).build());
        Self { resource: resource(service_name), slot: slot.into(), tracer, last }
    }

    /// Returns `None` if the trace context is invalid or the sampler drops the span.
    pub(super) fn build(&self, traced: TracedEvent, end: SystemTime) -> Option<SpanData> {
        let TracedEvent { event, traceparent, tracestate, outcome, read_from } = traced;
        // The SDK accepts ids that are too short.
        if !traceparent.trim().split('-').map(str::len).take(4).eq([2, 32, 16, 2]) {
            return None;
        }
        let headers = [("traceparent", Some(traceparent)), ("tracestate", tracestate)];
        let headers: HashMap<String, String> =
            headers.into_iter().filter_map(|(name, value)| Some((name.into(), value?.into()))).collect();
        let parent = TraceContextPropagator::new().extract_with_context(&Context::new(), &headers);
        if !parent.span().span_context().is_valid() {
            return None;
        }
        let (outcome, error) = outcome.words();
        let destination = destination(&event);
        let name =
            destination.as_ref().map_or_else(|| "publish".to_owned(), |name| format!("publish {name}"));
        let mut attributes = vec![
            KeyValue::new("messaging.system", "rabbitmq"),
            KeyValue::new("messaging.operation.name", "publish"),
            KeyValue::new("messaging.operation.type", "send"),
            KeyValue::new("postrider.slot", Arc::clone(&self.slot)),
            KeyValue::new("postrider.position", event.position.to_string()),
            KeyValue::new("postrider.outcome", outcome),
            KeyValue::new("postrider.read_from", read_from),
            KeyValue::new("postrider.failed_attempts", i64::from(event.failures)),
        ];
        let (aggregate_type, aggregate_id) = event.aggregate.as_ref().map(AggregateKey::parts).unzip();
        let texts = [
            ("messaging.message.id", event.message_id.as_deref()),
            ("messaging.rabbitmq.destination.routing_key", event.routing_key.as_deref()),
            ("postrider.aggregate_type", aggregate_type),
            ("postrider.aggregate_id", aggregate_id),
            ("postrider.event_type", event.event_type.as_deref()),
        ];
        let texts =
            texts.into_iter().filter_map(|(key, text)| Some((key, text.filter(|text| !text.is_empty())?)));
        attributes.extend(texts.map(|(key, text)| KeyValue::new(key, cut(text).to_owned())));
        attributes.extend(destination.map(|name| KeyValue::new("messaging.destination.name", name)));
        attributes.extend(error.map(|reason| KeyValue::new("error.type", reason.as_str())));

        // The commit time comes from the database's clock, which may be ahead.
        let committed = UNIX_EPOCH + Duration::from_micros(event.committed_us.try_into().unwrap_or(0));
        // The conventions reserve the kind "producer" for the span whose context is in the message.
        let builder =
            SpanBuilder::from_name(name).with_kind(SpanKind::Client).with_start_time(committed.min(end));
        let mut span = builder.with_attributes(attributes).start_with_context(&self.tracer, &parent);
        if let Some(reason) = error {
            span.set_status(Status::error(format!("quarantined: {reason}")));
        }
        span.end_with_timestamp(end);
        self.last.0.lock().take()
    }
}

/// `OTEL_SERVICE_NAME` overrides `OTEL_RESOURCE_ATTRIBUTES`, which overrides our defaults.
fn resource(service_name: Option<&str>) -> Resource {
    let detected = Resource::builder().build();
    let get = |key: &'static str| detected.get(&Key::new(key)).map(|value| value.to_string());
    let from_attributes = || get("service.name").filter(|name| !name.starts_with("unknown_service"));
    let name =
        service_name.map(str::to_owned).or_else(from_attributes).unwrap_or_else(|| "postrider".to_owned());
    let version =
        KeyValue::new("service.version", get("service.version").unwrap_or_else(|| VERSION.to_owned()));
    Resource::builder().with_service_name(name).with_attribute(version).build()
}

fn destination(event: &EventSummary) -> Option<String> {
    Some(match (cut(event.exchange.as_deref()?), cut(event.routing_key.as_deref().unwrap_or_default())) {
        ("", "") => "amq.default".to_owned(),
        ("", name) | (name, "") => name.to_owned(),
        (exchange, routing_key) => format!("{exchange}:{routing_key}"),
    })
}

fn cut(text: &str) -> &str {
    (0..=TEXT_BYTES_MAX).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use postrider_relay::OutcomeKind;

    use super::*;

    const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    fn build(traceparent: &str, event: EventSummary) -> Option<SpanData> {
        let (traceparent, outcome) = (traceparent.into(), OutcomeKind::Delivered);
        let traced = TracedEvent { event, traceparent, tracestate: None, outcome, read_from: "outbox" };
        Spans::new("slot", None).build(traced, UNIX_EPOCH + Duration::from_secs(1))
    }

    #[test]
    fn an_invalid_trace_context_starts_no_new_trace() {
        for traceparent in
            ["a-b-c-01", &PARENT.replace("00f067aa0ba902b7", "0000000000000000"), &PARENT.to_uppercase()]
        {
            assert!(build(traceparent, EventSummary::default()).is_none(), "{traceparent}");
        }
    }

    #[test]
    fn a_span_never_ends_before_it_starts() {
        let span = build(PARENT, EventSummary { committed_us: 5_000_000, ..EventSummary::default() })
            .expect("a span");
        assert_eq!(span.start_time, span.end_time);
    }

    #[test]
    fn the_name_has_the_parts_of_the_route_that_are_not_empty() {
        let long = "é".repeat(1000);
        for (exchange, key, name) in [
            ("a", "b", "a:b"),
            ("", "b", "b"),
            ("a", "", "a"),
            ("", "", "amq.default"),
            ("", &long, &long[..254]),
        ] {
            let (exchange, routing_key) = (Some(exchange.into()), Some(key.into()));
            let span = build(PARENT, EventSummary { exchange, routing_key, ..EventSummary::default() });
            assert_eq!(span.expect("a span").name, format!("publish {name}"));
        }
    }
}
