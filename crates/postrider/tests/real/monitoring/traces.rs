//! OpenTelemetry spans, received by a collector that decodes them with the official protocol definitions.

use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result};
use axum::Router;
use axum::body::Bytes;
use axum::http::HeaderMap;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use prost::Message as _;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use testenv::authority::{Authority, CertificateSpec, KeyKind, Validity};
use testenv::consumer::{self, Queue, QueueKind};
use testenv::eventually;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::support::{LIMIT, MARKER, TestEnv};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const PARENT: &str = "00f067aa0ba902b7";

/// An OTLP/HTTP receiver.
struct Collector {
    requests: Arc<Mutex<Vec<(HeaderMap, Bytes)>>>,
    _server: JoinSet<std::io::Result<()>>,
}

impl Collector {
    /// Starts listening, and configures the relay of `env` to export there.
    async fn start(env: &mut TestEnv) -> Result<Self> {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let received = Arc::clone(&requests);
        let receive = move |headers: HeaderMap, body: Bytes| {
            received.lock().expect("no handler panics").push((headers, body));
            std::future::ready(())
        };
        let router = Router::new().route("/v1/traces", axum::routing::post(receive));
        let mut server = JoinSet::new();
        server.spawn(axum::serve(listen(env).await?, router).into_future());
        Ok(Self { requests, _server: server })
    }

    fn requests(&self) -> Vec<(HeaderMap, ExportTraceServiceRequest)> {
        let requests = self.requests.lock().expect("no handler panics").clone();
        let decode = |body: Bytes| ExportTraceServiceRequest::decode(body).expect("a valid request");
        requests.into_iter().map(|(headers, body)| (headers, decode(body))).collect()
    }

    fn spans(&self) -> Vec<Span> {
        let resources = self.requests().into_iter().flat_map(|(_, request)| request.resource_spans);
        resources.flat_map(|resource| resource.scope_spans).flat_map(|scope| scope.spans).collect()
    }

    /// Waits for a span that has these attributes.
    async fn wait(&self, wanted: &[(&str, &str)]) -> Result<Span> {
        let matches =
            |span: &Span| wanted.iter().all(|(key, value)| text(&span.attributes, key) == Some(*value));
        let found = eventually(format!("a span with {wanted:?}"), LIMIT, async || {
            Ok(self.spans().into_iter().find(matches))
        });
        found.await.with_context(|| format!("the spans are {:#?}", self.spans()))
    }
}

async fn listen(env: &mut TestEnv) -> Result<TcpListener> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    set(env, "OTEL_EXPORTER_OTLP_ENDPOINT", &format!("http://{}", listener.local_addr()?));
    set(env, "OTEL_BSP_SCHEDULE_DELAY", "20");
    Ok(listener)
}

fn set(env: &mut TestEnv, name: &str, value: &str) {
    env.program = env.program.clone().env(name, value);
}

fn text<'a>(attributes: &'a [KeyValue], key: &str) -> Option<&'a str> {
    match attributes.iter().find(|attribute| attribute.key == key)?.value.as_ref()?.value.as_ref()? {
        Value::StringValue(text) => Some(text),
        _ => None,
    }
}

fn sampled() -> String {
    format!("00-{TRACE}-{PARENT}-01")
}

/// Commits `count` events of the aggregate `order/42` and returns the id of one.
async fn emit(env: &TestEnv, event_type: &str, traceparent: &str, count: u32, more: &str) -> Result<String> {
    env.text(&format!(
        "select max(postrider.emit('order', '42', '{event_type}', '\"{MARKER}\"', traceparent => '{traceparent}' {more})::text)
         from generate_series(1, {count})"
    ))
    .await
}

#[tokio::test]
async fn a_sampled_event_gets_one_span_from_its_commit_to_its_confirm() -> Result<()> {
    let mut env = TestEnv::new("traces").await?;
    let collector = Collector::start(&mut env).await?;
    set(&mut env, "OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer%20br0ker-secret");
    set(&mut env, "OTEL_SERVICE_NAME", "shop-relay");
    set(&mut env, "OTEL_RESOURCE_ATTRIBUTES", "service.name=overridden,team=billing");
    for ignored in [&format!("00-{TRACE}-{PARENT}-00"), "not-a-trace-01", ""] {
        emit(&env, "ignored", ignored, 1, "").await?;
    }
    let clock = "select (extract(epoch from clock_timestamp()) * 1e9)::bigint::text";
    let before: u64 = env.text(clock).await?.parse()?;
    let id = emit(&env, "placed", &sampled(), 1, r#", headers => '{"tracestate": "a=b"}'"#).await?;
    let after: u64 = env.text(clock).await?.parse()?;
    let mut relay = env.start_relay().await?;
    let message = env.wait_message(&id).await?;
    assert_eq!(message.headers["traceparent"], consumer::Value::Text(sampled()));

    let destination = format!("{}:order.placed", env.name());
    let span = collector
        .wait(&[
            ("messaging.system", "rabbitmq"),
            ("messaging.operation.type", "send"),
            ("messaging.message.id", &id),
            ("messaging.destination.name", &destination),
            ("messaging.rabbitmq.destination.routing_key", "order.placed"),
            ("postrider.aggregate_id", "42"),
            ("postrider.outcome", "delivered"),
        ])
        .await?;
    assert_eq!(span.name, format!("publish {destination}"));
    assert_eq!([hex::encode(&span.trace_id), hex::encode(&span.parent_span_id)], [TRACE, PARENT]);
    assert_eq!(span.trace_state, "a=b");
    assert!(before <= span.start_time_unix_nano && after < span.end_time_unix_nano, "{span:?}");
    if testenv::Source::selected() == testenv::Source::Wal {
        assert!(span.start_time_unix_nano <= after, "{span:?}");
    }
    relay.wait_metric("postrider_spans_total", &[("result", "exported")], 1.0).await?;
    relay.expect_drain().await?;

    let (headers, request) = collector.requests().remove(0);
    assert_eq!(headers["authorization"], "Bearer br0ker-secret");
    assert_eq!(headers["content-type"], "application/x-protobuf");
    let resource = &request.resource_spans[0].resource.as_ref().context("a resource")?.attributes;
    assert_eq!(
        [text(resource, "service.name"), text(resource, "team")],
        [Some("shop-relay"), Some("billing")]
    );
    assert!(!format!("{request:?}").contains(MARKER), "{request:?}");
    assert_eq!(collector.spans().len(), 1);
    Ok(())
}

/// The preset publishes no `traceparent` header, so the context must survive in the table by other means.
#[tokio::test]
async fn quarantined_and_scheduled_events_get_spans_in_any_message_format() -> Result<()> {
    let mut env = TestEnv::new("traces stored").await?;
    env.set("quarantine.auto_retry", "false");
    let collector = Collector::start(&mut env).await?;
    env.set("message.preset", "debezium");
    env.set("retry.attempts", "1");
    env.queue.unbind(env.name(), "#").await?;
    let mut relay = env.start_relay().await?;
    let id = emit(&env, "placed", &sampled(), 1, "").await?;
    let span = collector.wait(&[("postrider.outcome", "quarantined"), ("error.type", "unrouted")]).await?;
    assert_eq!(span.status.context("a status")?.code(), StatusCode::Error);

    env.queue.bind(env.name(), "#").await?;
    env.retry("--all").await?;
    collector.wait(&[("postrider.outcome", "delivered"), ("postrider.read_from", "quarantine")]).await?;
    let message = env.wait_message(&id).await?;
    assert!(!format!("{message:?}").contains(TRACE), "{message:?}");

    emit(&env, "reminder", &sampled(), 1, ", due_at => now() + interval '1 day'").await?;
    env.wait_rows("a scheduled row", |rows| rows.iter().any(|row| row["state"] == "scheduled")).await?;
    env.admin.expect(&["scheduled", "send", "--all"]).await?;
    collector.wait(&[("postrider.outcome", "delivered"), ("postrider.event_type", "reminder")]).await?;
    relay.expect_drain().await?;
    assert_eq!(collector.spans().len(), 3);
    Ok(())
}

#[tokio::test]
async fn a_spilled_event_gets_its_span_when_it_is_delivered() -> Result<()> {
    let mut env = TestEnv::new("traces spilled").await?;
    let collector = Collector::start(&mut env).await?;
    for (key, value) in
        [("limits.in_flight_events", "20"), ("limits.spill_bytes", "10000000"), ("retry.max_ms", "200")]
    {
        env.set(key, value);
    }
    let limit = [
        ("x-max-length", consumer::Value::Long(1)),
        ("x-overflow", consumer::Value::Text("reject-publish".to_owned())),
    ];
    let full = Queue::declare(env.queue.url(), &env.scope.named("full"), QueueKind::Classic, &limit).await?;
    full.bind(env.name(), "#").await?;
    let mut relay = env.start_relay().await?;
    emit(&env, "placed", &sampled(), 30, "").await?;
    relay.wait_metric("postrider_spilled_events", &[], 29.0).await?;
    full.unbind(env.name(), "#").await?;
    relay.wait_metric("postrider_spans_total", &[("result", "exported")], 30.0).await?;
    relay.expect_drain().await?;
    collector.wait(&[("postrider.read_from", "spilled"), ("postrider.aggregate_id", "42")]).await?;
    assert_eq!(collector.spans().len(), 30);
    full.delete().await
}

#[tokio::test]
async fn a_collector_that_never_answers_costs_only_spans() -> Result<()> {
    let mut env = TestEnv::new("traces silent").await?;
    let _silent = listen(&mut env).await?;
    set(&mut env, "OTEL_BSP_MAX_QUEUE_SIZE", "5");
    set(&mut env, "OTEL_EXPORTER_OTLP_TIMEOUT", "3600000");
    let mut relay = env.start_relay().await?;
    emit(&env, "placed", &sampled(), 100, "").await?;
    relay.wait_metric("postrider_events_published_total", &[], 100.0).await?;
    // One batch is being sent, and the queue is full.
    let dropped = relay.metrics().await?.sum("postrider_spans_total", &[("result", "dropped")])?;
    assert!((90.0..=95.0).contains(&dropped), "{dropped}");
    relay.expect_drain().await?;
    assert_eq!(relay.count_lines("spans are being dropped"), 1, "{}", relay.log_text());
    Ok(())
}

#[tokio::test]
async fn spans_are_sent_over_tls_with_the_configured_root() -> Result<()> {
    let mut env = TestEnv::new("traces tls").await?;
    let authority = Authority::root("collectors")?;
    let names = &["127.0.0.1"];
    let identity = authority.issue(&CertificateSpec {
        common_name: "collector",
        names,
        life: Validity::Long,
        key: KeyKind::P256,
    })?;
    let chain = vec![CertificateDer::from_pem_slice(identity.chain.as_bytes())?];
    let tls = rustls::ServerConfig::builder_with_provider(postrider_credentials::crypto_provider().into())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::from_pem_slice(identity.key.as_bytes())?)?;
    let root = format!("{}/{}.pem", env!("CARGO_TARGET_TMPDIR"), env.name());
    std::fs::write(&root, authority.certificate())?;
    let listener = listen(&mut env).await?;
    set(&mut env, "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", &format!("https://{}/spans", listener.local_addr()?));
    set(&mut env, "OTEL_EXPORTER_OTLP_CERTIFICATE", &root);
    set(&mut env, "OTEL_EXPORTER_OTLP_TIMEOUT", "3600000");
    let mut relay = env.start_relay().await?;
    emit(&env, "placed", &sampled(), 1, "").await?;
    let request = tokio::time::timeout(LIMIT, async {
        let stream = TlsAcceptor::from(Arc::new(tls)).accept(listener.accept().await?.0).await?;
        BufReader::new(stream).lines().next_line().await
    });
    assert_eq!(request.await??.as_deref(), Some("POST /spans HTTP/1.1"));
    drop(listener);
    std::fs::remove_file(root)?;
    relay.expect_drain().await
}

#[tokio::test]
async fn export_problems_are_logged_and_do_not_stop_delivery() -> Result<()> {
    let mut env = TestEnv::new("traces failing").await?;
    let _silent = listen(&mut env).await?;
    for (name, value, message) in [
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "50", "failed to export spans: the collector did not answer in time"),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc", "only http/protobuf is built in"),
    ] {
        set(&mut env, name, value);
        let mut relay = env.start_relay().await?;
        env.wait_message(&emit(&env, "placed", &sampled(), 1, "").await?).await?;
        relay.wait_log(message, LIMIT).await?;
        relay.expect_drain().await?;
    }
    Ok(())
}
