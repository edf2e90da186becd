//! A delivered message, as a handler sees it.

use lapin::BasicProperties;
use lapin::message::Delivery;
use lapin::types::{AMQPValue, ShortString};
use postrider_amqp::NOT_UTF8;
use serde::Deserialize;

use super::handle_error::HandleError;
use super::route;
use crate::outbox::NewEvent;

/// A delivered message, with Postrider's standard fields extracted.
///
/// The default is an empty message, from which a test can build its own.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Event {
    /// The event's id. A message without one cannot be deduplicated and is stopped.
    pub message_id: String,
    /// The event's type; empty if the message has none.
    pub event_type: String,
    /// The aggregate's type.
    pub aggregate_type: Option<String>,
    /// The aggregate's id.
    pub aggregate_id: Option<String>,
    /// The event's number in its aggregate, from 1.
    pub aggregate_seq: Option<i64>,
    /// The exchange to which the message was published. For a parked or replayed message that was sent
    /// straight to the queue, this and the routing key are the original ones.
    pub exchange: String,
    /// The routing key with which it was published.
    pub routing_key: String,
    /// Whether the broker has delivered the message before, to any consumer.
    pub redelivered: bool,
    /// All of its properties and headers.
    pub properties: BasicProperties,
    /// The payload.
    pub body: Vec<u8>,
}

impl Event {
    pub(super) fn of(delivery: Delivery) -> Self {
        let (exchange, routing_key) = (delivery.exchange.as_str(), delivery.routing_key.as_str());
        Self::new(exchange, routing_key, delivery.redelivered, delivery.properties, delivery.data)
    }

    pub(super) fn new(
        exchange: &str,
        routing_key: &str,
        redelivered: bool,
        properties: BasicProperties,
        body: Vec<u8>,
    ) -> Self {
        let headers = properties.headers().as_ref();
        let header = |name| headers?.inner().get(name);
        let number = |name| header(name).and_then(integer);
        let text = |name| match header(name)? {
            AMQPValue::LongString(text) => Some(String::from_utf8_lossy(text.as_bytes()).into_owned()),
            AMQPValue::ShortString(text) => Some(text.to_string()),
            // Other publishers may send a numeric id.
            other => integer(other).map(|number| number.to_string()),
        };
        let (exchange, routing_key) = route::original(exchange, routing_key, &properties);
        Self {
            message_id: properties.message_id().as_ref().map_or_default(ToString::to_string),
            event_type: properties.kind().as_ref().map_or_default(ToString::to_string),
            aggregate_type: text("aggregate_type"),
            aggregate_id: text("aggregate_id"),
            aggregate_seq: number("aggregate_seq"),
            exchange,
            routing_key,
            redelivered,
            body,
            properties,
        }
    }

    /// Decodes the payload as JSON. An empty payload is `null`.
    ///
    /// # Errors
    ///
    /// [`HandleError::Poison`] if the payload does not parse, because no retry can change that.
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T, HandleError> {
        let json = if self.body.is_empty() { b"null" } else { self.body.as_slice() };
        serde_json::from_slice(json).map_err(|error| {
            HandleError::poison(anyhow::Error::new(error).context("the payload cannot be decoded"))
        })
    }

    /// Returns a header if it is UTF-8 text. Headers of other types are in [`properties`](Self::properties).
    pub fn header_str(&self, name: &str) -> Option<&str> {
        match self.properties.headers().as_ref()?.inner().get(name)? {
            AMQPValue::LongString(text) => str::from_utf8(text.as_bytes()).ok(),
            AMQPValue::ShortString(text) => Some(text.as_str()),
            _ => None,
        }
    }

    /// The W3C trace context of the span that emitted the event. See [`Handle::span`](super::Handle::span).
    pub fn traceparent(&self) -> Option<&str> {
        self.header_str("traceparent")
    }

    /// Returns the aggregate's name in the inbox, `type/id`. Slashes in the type are escaped to keep names
    /// unique.
    pub(super) fn aggregate(&self) -> Option<String> {
        let kind = self.aggregate_type.as_deref()?.replace('\\', "\\\\").replace('/', "\\/");
        Some(format!("{kind}/{}", self.aggregate_id.as_deref()?))
    }

    /// How often a quorum queue has delivered the message before.
    pub(super) fn delivery_count(&self) -> i64 {
        let headers = self.properties.headers().as_ref();
        headers.and_then(|headers| integer(headers.inner().get("x-delivery-count")?)).unwrap_or(0)
    }

    /// Whether the `aggregate_seq` header is present but not an integer.
    pub(super) fn has_invalid_sequence(&self) -> bool {
        let headers = self.properties.headers().as_ref();
        self.aggregate_seq.is_none()
            && headers.is_some_and(|headers| {
                headers.inner().get("aggregate_seq").is_some_and(|value| *value != AMQPValue::Void)
            })
    }

    /// Lists the properties that were not valid UTF-8 or were nested too deeply. They were altered on receipt, so the
    /// message must not be handled.
    pub(super) fn not_utf8(&self) -> Option<String> {
        match self.properties.headers().as_ref()?.inner().get(NOT_UTF8)? {
            AMQPValue::LongString(which) => Some(String::from_utf8_lossy(which.as_bytes()).into_owned()),
            _ => Some(String::new()),
        }
    }

    /// The id, unless it is missing or was altered on receipt because it is not valid UTF-8.
    pub(super) fn usable_id(&self) -> Option<&str> {
        let is_altered =
            self.not_utf8().is_some_and(|which| which.split(", ").any(|it| it.starts_with("message_id ")));
        (!self.message_id.is_empty() && !is_altered).then_some(&self.message_id)
    }

    /// Whether the broker delivered this message before and the inbox would consider it the same as `other`.
    pub(super) fn is_redelivery_of(&self, other: &Self) -> bool {
        self.redelivered
            && !self.message_id.is_empty()
            && self.message_id == other.message_id
            && self.body == other.body
    }
}

impl NewEvent {
    /// Names `message` as the event's cause, and passes on its correlation id and trace context. Values that are set
    /// explicitly win, before or after this call.
    pub fn caused_by(mut self, message: &Event) -> Self {
        let correlation_id = message.properties.correlation_id().as_ref().map(ShortString::as_str);
        for (own, inherited) in [
            (&mut self.causation_id, Some(message.message_id.as_str())),
            (&mut self.correlation_id, correlation_id),
            (&mut self.traceparent, message.traceparent()),
        ] {
            if own.is_none() {
                // PostgreSQL cannot store NUL, and the handler would fail on every attempt.
                *own = inherited.filter(|text| !text.is_empty() && !text.contains('\0')).map(str::to_owned);
            }
        }
        self
    }
}

/// Reads an integer of any width. Some clients choose the AMQP type by the value's size.
fn integer(value: &AMQPValue) -> Option<i64> {
    match value {
        AMQPValue::LongLongInt(number) => Some(*number),
        AMQPValue::LongInt(number) => Some(i64::from(*number)),
        AMQPValue::LongUInt(number) => Some(i64::from(*number)),
        AMQPValue::ShortInt(number) => Some(i64::from(*number)),
        AMQPValue::ShortUInt(number) => Some(i64::from(*number)),
        AMQPValue::ShortShortInt(number) => Some(i64::from(*number)),
        AMQPValue::ShortShortUInt(number) => Some(i64::from(*number)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use lapin::types::FieldTable;

    use super::*;

    fn event(headers: &[(&str, AMQPValue)]) -> Event {
        let mut delivery =
            Delivery::mock(1, ShortString::default(), ShortString::default(), false, Vec::new());
        let mut table = FieldTable::default();
        for (name, value) in headers {
            table.insert(ShortString::from(*name), value.clone());
        }
        delivery.properties = BasicProperties::default().with_headers(table);
        Event::of(delivery)
    }

    #[test]
    fn sequence_numbers_may_have_any_integer_type() {
        for value in [
            AMQPValue::ShortShortInt(7),
            AMQPValue::ShortShortUInt(7),
            AMQPValue::ShortInt(7),
            AMQPValue::ShortUInt(7),
            AMQPValue::LongInt(7),
            AMQPValue::LongUInt(7),
            AMQPValue::LongLongInt(7),
        ] {
            let event = event(&[("aggregate_seq", value)]);
            assert_eq!((event.aggregate_seq, event.has_invalid_sequence()), (Some(7), false));
        }
        for value in [AMQPValue::Double(7.0), AMQPValue::LongString("7".into()), AMQPValue::Boolean(true)] {
            assert!(event(&[("aggregate_seq", value)]).has_invalid_sequence());
        }
        assert!(!event(&[("aggregate_seq", AMQPValue::Void)]).has_invalid_sequence());
        assert!(!event(&[]).has_invalid_sequence());
    }

    #[test]
    fn a_payload_that_does_not_parse_is_poison() {
        let with_body = |body: &str| Event { body: body.into(), ..Event::default() };
        assert_eq!(with_body(r#"["a", 7]"#).json::<(&str, u8)>().unwrap(), ("a", 7));
        assert_eq!(with_body("").json::<Option<u8>>().unwrap(), None);
        for body in ["", "{", "700"] {
            assert!(matches!(with_body(body).json::<u8>(), Err(HandleError::Poison(_))), "{body}");
        }
    }

    #[test]
    fn only_text_headers_are_read_as_text() {
        let event = event(&[
            ("long", AMQPValue::LongString("acme".into())),
            ("short", AMQPValue::ShortString("acme".into())),
            ("binary", AMQPValue::LongString(vec![0xff].into())),
            ("number", AMQPValue::LongInt(7)),
        ]);
        let texts = ["long", "short", "binary", "number", "missing"].map(|name| event.header_str(name));
        assert_eq!(texts, [Some("acme"), Some("acme"), None, None, None]);
    }

    #[test]
    fn an_aggregate_id_may_be_a_number() {
        let kind = ("aggregate_type", AMQPValue::LongString("order".into()));
        let event = event(&[kind, ("aggregate_id", AMQPValue::ShortShortInt(7))]);
        assert_eq!(event.aggregate().as_deref(), Some("order/7"));
    }

    #[test]
    fn a_resent_message_shows_its_original_route() {
        let text = |text: &str| AMQPValue::LongString(text.into());
        let headers = [("postrider_exchange", text("shop")), ("postrider_routing_key", text("order.placed"))];
        let route = |exchange: &str, headers: &[(&str, AMQPValue)]| {
            let event = Event::new(exchange, "q", false, event(headers).properties, Vec::new());
            format!("{} {}", event.exchange, event.routing_key)
        };
        assert_eq!(route("", &headers), "shop order.placed");
        assert_eq!(route("", &headers[1..]), " q");
        assert_eq!(route("other", &headers), "other q");
    }

    #[test]
    fn two_aggregates_never_share_a_name() {
        let name = |kind: &str, id: &str| {
            let text = |text: &str| AMQPValue::LongString(text.into());
            event(&[("aggregate_type", text(kind)), ("aggregate_id", text(id))]).aggregate().expect("both")
        };
        assert_eq!(name("order", "1"), "order/1");
        assert_ne!(name("a", "b/c"), name("a/b", "c"));
        assert_ne!(name("a\\", "b/c"), name("a\\/b", "c"));
        assert_ne!(name("a\\", "/c"), name("a/", "c"));
    }
}
