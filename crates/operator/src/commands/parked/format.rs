//! Formats parked messages as table rows, text and JSON.

use postrider_rabbitmq::{ParkedMessage, SendBackTo};
use postrider_relay::{HeaderValue, rfc3339};
use postrider_terminal::payload::Payload;
use postrider_terminal::table::{self, escape, escape_or_dash, or_dash, properties, size_cell};
use serde::Serialize;
use serde_json::{Map, Value};

pub(super) const HEADER: [&str; 9] =
    ["id", "type", "reason", "attempts", "first failure", "queue", "bytes", "deliveries", "error"];

/// One entry of `parked list`. The field names are the keys of `--json`.
#[derive(Serialize)]
pub(super) struct Summary {
    message_id: Option<String>,
    event_type: Option<String>,
    reason: Option<String>,
    error: Option<String>,
    attempts: Option<i64>,
    first_failure_at: Option<String>,
    /// The consumer that parked the message.
    consumer: Option<String>,
    /// The queue it was consumed from.
    queue: Option<String>,
    /// The exchange it was originally published to.
    exchange: Option<String>,
    routing_key: Option<String>,
    bytes: usize,
    /// The number of earlier deliveries from the parking queue. Only quorum queues count them.
    deliveries: Option<i64>,
}

impl Summary {
    pub(super) fn of(message: &ParkedMessage) -> Self {
        let queue = match message.queue() {
            Some(SendBackTo::Queue(queue)) => Some(queue),
            Some(SendBackTo::Exchange { .. }) | None => None,
        };
        let (exchange, routing_key) = match message.exchange() {
            Some(SendBackTo::Exchange { exchange, routing_key }) => (Some(exchange), Some(routing_key)),
            Some(SendBackTo::Queue(_)) | None => (None, None),
        };
        Self {
            message_id: message.message_id().map(str::to_owned),
            event_type: message.event_type().map(str::to_owned),
            reason: message.reason(),
            error: message.error(),
            attempts: message.attempts(),
            first_failure_at: message.first_failure_s().and_then(rfc3339),
            consumer: message.consumer(),
            queue,
            exchange,
            routing_key,
            bytes: message.body().len(),
            deliveries: message.deliveries(),
        }
    }

    pub(super) fn cells(&self) -> Vec<String> {
        vec![
            escape_or_dash(self.message_id.as_deref()),
            escape_or_dash(self.event_type.as_deref()),
            escape_or_dash(self.reason.as_deref()),
            or_dash(self.attempts),
            escape_or_dash(self.first_failure_at.as_deref()),
            escape_or_dash(self.queue.as_deref()),
            size_cell(self.bytes as u64),
            or_dash(self.deliveries),
            escape_or_dash(self.error.as_deref()),
        ]
    }
}

/// One entry of `parked show --json`.
#[derive(Serialize)]
pub(super) struct Details {
    #[serde(flatten)]
    summary: Summary,
    correlation_id: Option<String>,
    content_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_encoding: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reply_to: Option<String>,
    /// The original headers, without those added by parking.
    headers: Map<String, Value>,
    /// Only with `--payload`.
    #[serde(flatten)]
    payload: Option<Payload>,
}

impl Details {
    pub(super) fn of(message: &ParkedMessage, payload: bool) -> Self {
        let value = |value| match value {
            HeaderValue::Text(text) => Value::from(String::from(text)),
            HeaderValue::Bool(yes) => Value::from(yes),
            HeaderValue::Int(number) => Value::from(number),
            HeaderValue::Long(number) => Value::from(number),
            HeaderValue::Timestamp(seconds) => Value::from(seconds),
        };
        Self {
            summary: Summary::of(message),
            correlation_id: message.correlation_id().map(str::to_owned),
            content_type: message.content_type().map(str::to_owned),
            content_encoding: message.content_encoding().map(str::to_owned),
            reply_to: message.reply_to().map(str::to_owned),
            headers: message.headers().into_iter().map(|(name, header)| (name, value(header))).collect(),
            payload: payload.then(|| Payload::from(Some(message.body().to_vec()))),
        }
    }

    /// Formats one property per line, followed by the payload.
    pub(super) fn text(&self) -> String {
        let Self { summary, correlation_id, content_type, content_encoding, reply_to, headers, payload } =
            self;
        let exchange = or_dash(summary.exchange.as_ref().map(|name| format!("{name:?}")));
        let mut lines = vec![
            ("id", escape_or_dash(summary.message_id.as_deref())),
            ("type", escape_or_dash(summary.event_type.as_deref())),
            ("reason", escape_or_dash(summary.reason.as_deref())),
            ("error", escape_or_dash(summary.error.as_deref())),
            ("attempts", or_dash(summary.attempts)),
            ("first failure", escape_or_dash(summary.first_failure_at.as_deref())),
            ("consumer", escape_or_dash(summary.consumer.as_deref())),
            ("queue", escape_or_dash(summary.queue.as_deref())),
            ("exchange", exchange),
            ("routing key", escape_or_dash(summary.routing_key.as_deref())),
            ("deliveries", or_dash(summary.deliveries)),
            ("correlation", escape_or_dash(correlation_id.as_deref())),
            ("content type", escape_or_dash(content_type.as_deref())),
        ];
        lines.extend(content_encoding.as_ref().map(|encoding| ("encoding", escape(encoding))));
        lines.extend(reply_to.as_ref().map(|address| ("reply to", escape(address))));
        lines.push(("headers", escape(&Value::from(headers.clone()).to_string())));
        lines.push(("payload", table::bytes(summary.bytes as u64)));
        properties(&lines) + &payload.as_ref().map_or_else(String::new, Payload::lines)
    }
}
