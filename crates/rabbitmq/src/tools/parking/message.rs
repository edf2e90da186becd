//! A parked message and the headers that record why it was parked.
//!
//! Resending restores the original message. Only the headers added by parking or by the queue, and those that
//! would route extra copies, are removed. A message that is sent straight to a queue gets two headers with its original
//! exchange and routing key.

use std::sync::Arc;

use lapin::BasicProperties;
use lapin::message::Delivery;
use lapin::types::{AMQPValue, FieldArray, FieldTable, ShortString};
use postrider_amqp::NOT_UTF8;
use postrider_relay::HeaderValue;

use super::destination::SendBackTo;

/// The prefix of the headers that a consumer adds when it parks a message.
const PARKED: &str = "inbox_parked_";
/// The one parking header that every inbox library sets.
const REASON: &str = "inbox_parked_reason";
/// The header in which a quorum queue counts redeliveries.
const DELIVERIES: &str = "x-delivery-count";
/// A second counter that RabbitMQ 4.3 adds.
const ACQUISITIONS: &str = "x-acquired-count";
/// Stores the `user_id` property of a refreshed message, which the broker accepts only from that user.
const USER_ID: &str = "inbox_parked_user_id";

/// The original route of a message that was sent straight to a queue, by `parked retry` or `replay --queue`.
const EXCHANGE: &str = "postrider_exchange";
const ROUTING_KEY: &str = "postrider_routing_key";

/// Headers that route a message to additional queues. Those queues got their copies the first time, and a new
/// copy would hide that the intended queue is missing.
const COPIES: [&str; 2] = ["CC", "BCC"];

/// A message in a parking queue. Every property is optional, because any program may have parked it.
#[derive(Clone, Debug, PartialEq)]
pub struct ParkedMessage {
    tag: u64,
    redelivered: bool,
    properties: BasicProperties,
    body: Arc<Vec<u8>>,
}

impl ParkedMessage {
    pub(super) fn of(delivery: Delivery) -> Self {
        Self {
            tag: delivery.delivery_tag,
            redelivered: delivery.redelivered,
            properties: delivery.properties,
            body: delivery.data.into(),
        }
    }

    pub(super) fn tag(&self) -> u64 {
        self.tag
    }

    /// The bytes that it can take. The properties arrive in one frame.
    pub(super) fn size(&self) -> usize {
        const DEFAULT_FRAME_MAX: usize = 128 << 10;
        self.body.len() + DEFAULT_FRAME_MAX
    }

    pub(super) fn is_redelivered(&self) -> bool {
        self.redelivered
    }

    /// The original `user_id` property.
    pub(super) fn user_id(&self) -> Option<String> {
        self.properties.user_id().as_ref().map(ToString::to_string).or_else(|| self.text(USER_ID))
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

    /// The `content_encoding` property.
    pub fn content_encoding(&self) -> Option<&str> {
        self.properties.content_encoding().as_ref().map(ShortString::as_str)
    }

    /// The `reply_to` property.
    pub fn reply_to(&self) -> Option<&str> {
        self.properties.reply_to().as_ref().map(ShortString::as_str)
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

    /// Whether the message is known to be parked in `queue`, and not to wait for a consumer there.
    ///
    /// `x-death` proves nothing. A message keeps it in the delay queue of a retry, and after it was sent back to a work queue.
    pub fn is_parked_in(&self, queue: &str) -> bool {
        queue.ends_with(".parked") || self.is_marked()
    }

    /// Lists the properties that are not valid UTF-8, with their bytes in hexadecimal, and the headers that are
    /// nested too deeply. Such a message cannot be shown or resent unchanged.
    pub fn not_utf8(&self) -> Option<String> {
        self.text(NOT_UTF8)
    }

    /// Like [`not_utf8`](Self::not_utf8), but as the text of an error.
    pub fn alteration(&self) -> Option<String> {
        self.not_utf8().as_deref().map(postrider_amqp::describe_alteration)
    }

    /// Why the message was parked: `bad_property`, `mismatch`, `poison`, `exhausted` or `early`. For a
    /// dead-lettered message it is the broker's reason, such as `rejected` or `delivery_limit`.
    pub fn reason(&self) -> Option<String> {
        self.text(REASON).or_else(|| self.death("reason"))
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
        Some(SendBackTo::Queue(self.text("inbox_parked_queue").or_else(|| self.death("queue"))?))
    }

    /// The exchange and routing key with which the message was originally published.
    pub fn exchange(&self) -> Option<SendBackTo> {
        let (exchange, routing_key) = self.original_route()?;
        Some(SendBackTo::Exchange { exchange, routing_key })
    }

    fn original_route(&self) -> Option<(String, String)> {
        let exchange = self.text("inbox_parked_exchange").or_else(|| self.death("exchange"))?;
        let routing_key = self.text("inbox_parked_routing_key").or_else(|| self.death("routing-keys"))?;
        // If the message has been sent back before, its last delivery came through the default exchange.
        let resent = self.text(EXCHANGE).zip(self.text(ROUTING_KEY));
        let earlier = resent.or_else(|| self.route_into(&routing_key)).filter(|_| exchange.is_empty());
        Some(earlier.unwrap_or((exchange, routing_key)))
    }

    /// The exchange and routing key by which the message had reached `queue` before the broker dead-lettered it.
    fn route_into(&self, queue: &str) -> Option<(String, String)> {
        self.deaths().filter(|death| death_field(death, "queue").as_deref() == Some(queue)).find_map(
            |death| {
                let exchange = death_field(death, "exchange").filter(|exchange| !exchange.is_empty());
                exchange.zip(death_field(death, "routing-keys"))
            },
        )
    }

    /// The route that a consumer would no longer see if the message were sent to `way`.
    fn hidden_route(&self, way: &SendBackTo) -> Option<(String, String)> {
        let SendBackTo::Queue(queue) = way else { return None };
        // A replay of an earlier release has set only the routing key, which must not be overwritten.
        self.original_route().filter(|(exchange, routing_key)| {
            !exchange.is_empty() || routing_key != queue && self.header(ROUTING_KEY).is_none()
        })
    }

    /// The original headers, sorted by name. Values of uncommon types are converted to text.
    pub fn headers(&self) -> Vec<(String, HeaderValue)> {
        let original = self.original_headers();
        original.inner().iter().map(|(name, value)| (name.to_string(), header_value(value))).collect()
    }

    /// The properties to resend the message with.
    pub(super) fn properties_for(&self, way: &SendBackTo) -> BasicProperties {
        let mut headers = self.original_headers();
        if let Some((exchange, routing_key)) = self.hidden_route(way) {
            headers.insert(EXCHANGE.into(), AMQPValue::LongString(exchange.into()));
            headers.insert(ROUTING_KEY.into(), AMQPValue::LongString(routing_key.into()));
        }
        let properties = self.properties_with(headers);
        match self.user_id().and_then(|user| ShortString::try_new(user).ok()) {
            Some(user) => properties.with_user_id(user),
            None => properties,
        }
    }

    /// The properties of a copy that replaces the message in the parking queue.
    pub(super) fn refreshed_properties(&self) -> BasicProperties {
        let mut headers = self.copy_headers(|_| true);
        if let Some(user) = self.user_id() {
            headers.insert(USER_ID.into(), AMQPValue::LongString(user.into()));
        }
        self.properties_with(headers)
    }

    /// Copies all properties except `user_id`, replacing the headers.
    fn properties_with(&self, headers: FieldTable) -> BasicProperties {
        let mut copy = postrider_amqp::copy_properties(&self.properties);
        if let Some(expiration) = self.properties.expiration() {
            copy = copy.with_expiration(expiration.clone());
        }
        if headers.inner().is_empty() { copy } else { copy.with_headers(headers) }
    }

    fn original_headers(&self) -> FieldTable {
        self.copy_headers(|name| !name.starts_with(PARKED))
    }

    /// Copies the headers that `keep` accepts, except the queue's counters and those that route extra copies.
    fn copy_headers(&self, keep: impl Fn(&str) -> bool) -> FieldTable {
        let mut headers =
            self.properties.headers().as_ref().map(FieldTable::inner).cloned().unwrap_or_default();
        headers.retain(|name, _| {
            let name = name.as_str();
            keep(name) && name != DELIVERIES && name != ACQUISITIONS && !COPIES.contains(&name)
        });
        headers.into()
    }

    /// The entries of `x-death`, where the broker records each dead-lettering. The latest comes first.
    fn deaths(&self) -> impl Iterator<Item = &FieldTable> {
        let entries = self.header("x-death").and_then(AMQPValue::as_array);
        entries.into_iter().flat_map(FieldArray::as_slice).filter_map(AMQPValue::as_field_table)
    }

    /// Reads a field of the latest entry in `x-death`.
    fn death(&self, field: &str) -> Option<String> {
        death_field(self.deaths().next()?, field)
    }

    fn header(&self, name: &str) -> Option<&AMQPValue> {
        self.properties.headers().as_ref()?.inner().get(name)
    }

    fn text(&self, name: &str) -> Option<String> {
        let HeaderValue::Text(text) = header_value(self.header(name)?) else { return None };
        Some(text.into())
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

/// Reads a field of an entry in `x-death`. Of a list, it returns the first element.
fn death_field(death: &FieldTable, field: &str) -> Option<String> {
    let value = match death.inner().get(field)? {
        AMQPValue::FieldArray(values) => values.as_slice().first()?,
        value => value,
    };
    Some(String::from_utf8_lossy(value.as_long_string()?.as_bytes()).into_owned())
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
        ParkedMessage {
            tag: 1,
            redelivered: false,
            properties: full().with_headers(headers),
            body: Arc::default(),
        }
    }

    #[test]
    fn resending_restores_the_original_properties() {
        let way = SendBackTo::Queue("order.placed".to_owned());
        assert_eq!(parked(&[]).properties_for(&way), full());
        let original = [
            ("aggregate_id", AMQPValue::LongString("42".into())),
            ("nested", AMQPValue::FieldArray(vec![AMQPValue::Void].into())),
            ("x-death", AMQPValue::ShortUInt(7)),
        ];
        let mut headers = FieldTable::default();
        for (name, value) in &original {
            headers.insert(text(name), value.clone());
        }
        assert_eq!(parked(&original).properties_for(&way), full().with_headers(headers));
    }

    #[test]
    fn a_message_that_is_dead_lettered_again_after_a_shovel_keeps_its_route() {
        let death = |queue: &str, exchange: &str, key: &str| {
            let mut entry = FieldTable::default();
            entry.insert(text("queue"), AMQPValue::LongString(queue.into()));
            entry.insert(text("exchange"), AMQPValue::LongString(exchange.into()));
            let keys = vec![AMQPValue::LongString(key.into())];
            entry.insert(text("routing-keys"), AMQPValue::FieldArray(keys.into()));
            AMQPValue::FieldTable(entry)
        };
        for (earlier_queue, exchange, key) in [("orders", "shop", "order.placed"), ("delay", "", "orders")] {
            let deaths = vec![death("orders", "", "orders"), death(earlier_queue, "shop", "order.placed")];
            let mut headers = FieldTable::default();
            headers.insert(text("x-death"), AMQPValue::FieldArray(deaths.into()));
            let message = ParkedMessage { properties: full().with_headers(headers), ..parked(&[]) };
            let (exchange, routing_key) = (exchange.to_owned(), key.to_owned());
            assert_eq!(message.exchange(), Some(SendBackTo::Exchange { exchange, routing_key }));
        }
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
