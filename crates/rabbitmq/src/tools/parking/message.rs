//! A parked message and the headers that record why it was parked.
//!
//! Resending restores the original message. Only the headers added by parking or by the queue, and those that
//! would route extra copies, are removed.

use lapin::BasicProperties;
use lapin::message::Delivery;
use lapin::types::{AMQPValue, FieldTable, ShortString};
use postrider_amqp::NOT_UTF8;
use postrider_relay::HeaderValue;

use super::destination::SendBackTo;

/// The prefix of the headers that a consumer adds when it parks a message.
const PARKED: &str = "inbox_parked_";
/// The one parking header that every inbox library sets.
const REASON: &str = "inbox_parked_reason";
/// The header in which a quorum queue counts redeliveries.
const DELIVERIES: &str = "x-delivery-count";

/// Headers that route a message to additional queues. Those queues got their copies the first time, and a new
/// copy would hide that the intended queue is missing.
const COPIES: [&str; 2] = ["CC", "BCC"];

/// A message in a parking queue. Every property is optional, because any program may have parked it.
#[derive(Debug, PartialEq)]
pub struct ParkedMessage {
    tag: u64,
    properties: BasicProperties,
    body: Vec<u8>,
}

impl ParkedMessage {
    pub(super) fn of(delivery: Delivery) -> Self {
        Self { tag: delivery.delivery_tag, properties: delivery.properties, body: delivery.data }
    }

    pub(super) fn tag(&self) -> u64 {
        self.tag
    }

    /// The `user_id` property.
    pub(super) fn user_id(&self) -> Option<&str> {
        self.properties.user_id().as_ref().map(ShortString::as_str)
    }

    /// The `message_id` property.
    pub fn message_id(&self) -> Option<&str> {
        self.properties.message_id().as_ref().map(ShortString::as_str)
    }

    /// The `type` property.
    pub fn event_type(&self) -> Option<&str> {
        self.properties.kind().as_ref().map(ShortString::as_str)
    }

    /// The `content_type` property.
    pub fn content_type(&self) -> Option<&str> {
        self.properties.content_type().as_ref().map(ShortString::as_str)
    }

    /// The `correlation_id` property.
    pub fn correlation_id(&self) -> Option<&str> {
        self.properties.correlation_id().as_ref().map(ShortString::as_str)
    }

    /// The payload.
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// Whether the message has a parking reason. Messages in a work queue have none, because resending
    /// removes it.
    pub fn is_marked(&self) -> bool {
        self.header(REASON).is_some()
    }

    /// Lists the properties that are not valid UTF-8, with their bytes in hexadecimal. Such a message cannot
    /// be shown or resent unchanged.
    pub fn not_utf8(&self) -> Option<String> {
        self.text(NOT_UTF8)
    }

    /// Why the message was parked: `bad_property`, `mismatch`, `poison`, `exhausted` or `early`.
    pub fn reason(&self) -> Option<String> {
        self.text(REASON)
    }

    /// The error of the last attempt.
    pub fn error(&self) -> Option<String> {
        self.text("inbox_parked_error")
    }

    /// The number of failed attempts.
    pub fn attempts(&self) -> Option<i64> {
        self.number("inbox_parked_attempts")
    }

    /// The time of the first failure, in seconds since the Unix epoch.
    pub fn first_failure_s(&self) -> Option<i64> {
        self.number("inbox_parked_first_failure")
    }

    /// How often a quorum queue has delivered the message before, including for inspection.
    pub fn deliveries(&self) -> Option<i64> {
        self.number(DELIVERIES)
    }

    /// The name of the consumer that parked the message.
    pub fn consumer(&self) -> Option<String> {
        self.text("inbox_parked_consumer")
    }

    /// The queue from which it was parked.
    pub fn queue(&self) -> Option<SendBackTo> {
        Some(SendBackTo::Queue(self.text("inbox_parked_queue")?))
    }

    /// The exchange and routing key with which the message was originally published.
    pub fn exchange(&self) -> Option<SendBackTo> {
        let (exchange, routing_key) =
            (self.text("inbox_parked_exchange")?, self.text("inbox_parked_routing_key")?);
        Some(SendBackTo::Exchange { exchange, routing_key })
    }

    /// The original headers, sorted by name. Values of uncommon types are converted to text.
    pub fn headers(&self) -> Vec<(String, HeaderValue)> {
        let original = self.original_headers();
        original.inner().iter().map(|(name, value)| (name.to_string(), header_value(value))).collect()
    }

    /// The properties to resend the message with.
    pub(super) fn original_properties(&self) -> BasicProperties {
        let original = self.original_headers();
        if original.inner().is_empty() {
            without_headers(&self.properties)
        } else {
            self.properties.clone().with_headers(original)
        }
    }

    fn original_headers(&self) -> FieldTable {
        let headers = self.properties.headers().as_ref().map(FieldTable::inner);
        let original = headers.into_iter().flatten().filter(|(name, _)| {
            let name = name.as_str();
            !name.starts_with(PARKED) && name != DELIVERIES && !COPIES.contains(&name)
        });
        original
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect::<std::collections::BTreeMap<_, _>>()
            .into()
    }

    fn header(&self, name: &str) -> Option<&AMQPValue> {
        self.properties.headers().as_ref()?.inner().get(name)
    }

    fn text(&self, name: &str) -> Option<String> {
        match header_value(self.header(name)?) {
            HeaderValue::Text(text) => Some(text.into()),
            HeaderValue::Bool(_) | HeaderValue::Int(_) | HeaderValue::Long(_) | HeaderValue::Timestamp(_) => {
                None
            }
        }
    }

    fn number(&self, name: &str) -> Option<i64> {
        match header_value(self.header(name)?) {
            HeaderValue::Timestamp(seconds) => i64::try_from(seconds).ok(),
            HeaderValue::Long(number) => Some(number),
            HeaderValue::Int(number) => Some(number.into()),
            HeaderValue::Text(_) | HeaderValue::Bool(_) => None,
        }
    }
}

fn header_value(value: &AMQPValue) -> HeaderValue {
    match value {
        AMQPValue::LongString(text) => HeaderValue::Text(String::from_utf8_lossy(text.as_bytes()).into()),
        AMQPValue::ShortString(text) => HeaderValue::Text(text.as_str().into()),
        AMQPValue::Boolean(yes) => HeaderValue::Bool(*yes),
        AMQPValue::ShortShortInt(number) => HeaderValue::Int((*number).into()),
        AMQPValue::ShortShortUInt(number) => HeaderValue::Int((*number).into()),
        AMQPValue::ShortInt(number) => HeaderValue::Int((*number).into()),
        AMQPValue::ShortUInt(number) => HeaderValue::Int((*number).into()),
        AMQPValue::LongInt(number) => HeaderValue::Int(*number),
        AMQPValue::LongUInt(number) => HeaderValue::Long((*number).into()),
        AMQPValue::LongLongInt(number) => HeaderValue::Long(*number),
        AMQPValue::Timestamp(seconds) => HeaderValue::Timestamp(*seconds),
        AMQPValue::Float(number) => HeaderValue::Text(number.to_string().into()),
        AMQPValue::Double(number) => HeaderValue::Text(number.to_string().into()),
        other @ (AMQPValue::DecimalValue(_)
        | AMQPValue::FieldArray(_)
        | AMQPValue::FieldTable(_)
        | AMQPValue::ByteArray(_)
        | AMQPValue::Void) => HeaderValue::Text(format!("{other:?}").into()),
    }
}

/// Copies all properties except the headers.
fn without_headers(original: &BasicProperties) -> BasicProperties {
    let mut copy = postrider_amqp::copy_properties(original);
    if let Some(expiration) = original.expiration() {
        copy = copy.with_expiration(expiration.clone());
    }
    if let Some(user) = original.user_id() {
        copy = copy.with_user_id(user.clone());
    }
    copy
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(text: &str) -> ShortString {
        ShortString::from(text)
    }

    /// Every property but the headers.
    fn full() -> BasicProperties {
        BasicProperties::default()
            .with_content_type(text("a"))
            .with_content_encoding(text("b"))
            .with_delivery_mode(2)
            .with_priority(3)
            .with_correlation_id(text("d"))
            .with_reply_to(text("e"))
            .with_expiration(text("60000"))
            .with_message_id(text("f"))
            .with_timestamp(7)
            .with_type(text("g"))
            .with_user_id(text("shop"))
            .with_app_id(text("h"))
            .with_cluster_id(text("i"))
    }

    fn parked(original: &[(&str, AMQPValue)]) -> ParkedMessage {
        let mut headers = FieldTable::default();
        for (name, value) in original {
            headers.insert(text(name), value.clone());
        }
        for (name, value) in [
            ("inbox_parked_reason", AMQPValue::LongString("exhausted".into())),
            ("inbox_parked_attempts", AMQPValue::LongInt(8)),
            ("inbox_parked_first_failure", AMQPValue::Timestamp(1_764_475_200)),
            ("inbox_parked_queue", AMQPValue::LongString("orders".into())),
            ("inbox_parked_exchange", AMQPValue::LongString("".into())),
            ("inbox_parked_routing_key", AMQPValue::LongString("order.placed".into())),
            ("x-delivery-count", AMQPValue::LongLongInt(2)),
            ("CC", AMQPValue::FieldArray(vec![AMQPValue::LongString("others".into())].into())),
            ("BCC", AMQPValue::FieldArray(vec![AMQPValue::LongString("others".into())].into())),
        ] {
            headers.insert(text(name), value);
        }
        ParkedMessage { tag: 1, properties: full().with_headers(headers), body: Vec::new() }
    }

    #[test]
    fn resending_restores_the_original_properties() {
        assert_eq!(parked(&[]).original_properties(), full());
        let original = [
            ("aggregate_id", AMQPValue::LongString("42".into())),
            ("nested", AMQPValue::FieldArray(vec![AMQPValue::Void].into())),
            ("x-death", AMQPValue::ShortUInt(7)),
        ];
        let mut headers = FieldTable::default();
        for (name, value) in &original {
            headers.insert(text(name), value.clone());
        }
        assert_eq!(parked(&original).original_properties(), full().with_headers(headers));
    }

    #[test]
    fn parking_headers_are_read() {
        let message = parked(&[]);
        assert_eq!(message.reason().as_deref(), Some("exhausted"));
        let numbers = (message.attempts(), message.first_failure_s(), message.deliveries());
        assert_eq!(numbers, (Some(8), Some(1_764_475_200), Some(2)));
        assert_eq!(message.queue(), Some(SendBackTo::Queue("orders".to_owned())));
        let (exchange, routing_key) = (String::new(), "order.placed".to_owned());
        assert_eq!(message.exchange(), Some(SendBackTo::Exchange { exchange, routing_key }));
        assert_eq!(message.error(), None);
        assert_eq!(message.headers(), []);
    }
}
