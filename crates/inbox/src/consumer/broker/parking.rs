//! Publishes messages that cannot be handled to the parking exchange, with the reason in their headers.
//!
//! A message counts as parked only if the broker confirmed it *and* did not return it. Messages are published
//! one at a time, because lapin attaches a return to whichever confirm resolves next.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use futures_util::future::BoxFuture;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::{AMQPValue, FieldTable, LongString, ShortString};
use lapin::{BasicProperties, Channel, Confirmation, Connection};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::consumer::errors::BoxError;
use crate::consumer::event::Event;
use crate::consumer::handling::rejection::Rejection;
use crate::consumer::handling::runner::Park;
use crate::consumer::{REQUEST_TIMEOUT, Settings};

/// Publishes parked messages on a dedicated channel, which is replaced after any failure.
pub(crate) struct ParkingPublisher {
    connection: Arc<Connection>,
    channel: Mutex<Option<Channel>>,
}

impl Park for ParkingPublisher {
    fn park<'a>(
        &'a self,
        settings: &'a Settings,
        consumer: &'a str,
        event: &'a Event,
        rejection: &'a Rejection,
    ) -> BoxFuture<'a, Result<(), BoxError>> {
        Box::pin(self.publish(settings, consumer, event, rejection))
    }
}

impl ParkingPublisher {
    pub(crate) fn new(connection: Arc<Connection>) -> Self {
        Self { connection, channel: Mutex::default() }
    }

    async fn publish(
        &self,
        settings: &Settings,
        consumer: &str,
        event: &Event,
        rejection: &Rejection,
    ) -> Result<(), BoxError> {
        let connection = &*self.connection;
        let mut cached = self.channel.lock().await;
        // The channel is kept only on success. After a failure, a late confirm could be taken for the next
        // message's.
        let channel = match cached.take().filter(|channel| channel.status().connected()) {
            Some(channel) => channel,
            None => timeout(REQUEST_TIMEOUT, open(connection)).await??,
        };
        let publish = async {
            let exchange = ShortString::try_new(settings.parking_exchange.as_str())?;
            let key = ShortString::try_new(settings.parking_key.as_str())?;
            let options = BasicPublishOptions { mandatory: true, immediate: false };
            let frame_max = connection.configuration().frame_max() as usize;
            let properties = properties_within(frame_max, settings, consumer, event, rejection);
            let confirm = channel.basic_publish(exchange, key, options, &event.body, properties).await?;
            match confirm.await? {
                Confirmation::Ack(None) => Ok(()),
                Confirmation::Ack(Some(_)) => Err("no queue is bound for the parking key".into()),
                Confirmation::Nack(_) => Err("the broker refused it".into()),
                Confirmation::NotRequested => Err("the channel is not in confirm mode".into()),
            }
        };
        let parked: Result<(), BoxError> = timeout(REQUEST_TIMEOUT, publish).await?;
        if parked.is_ok() {
            *cached = Some(channel);
        }
        parked
    }
}

async fn open(connection: &Connection) -> lapin::Result<Channel> {
    let channel = connection.create_channel().await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;
    Ok(channel)
}

/// Builds the parked copy's properties, dropping the error text or all parking headers if they do not fit in
/// a frame. An oversized frame would close the connection on every redelivery.
fn properties_within(
    frame_max: usize,
    settings: &Settings,
    consumer: &str,
    event: &Event,
    rejection: &Rejection,
) -> BasicProperties {
    let whole = properties(settings, consumer, event, rejection);
    if header_frame_bytes(&whole) <= frame_max {
        return whole;
    }
    let brief =
        properties(settings, consumer, event, &Rejection { error: String::new(), ..rejection.clone() });
    if header_frame_bytes(&brief) <= frame_max {
        return brief;
    }
    tracing::warn!(
        message_id = event.message_id,
        aggregate = event.aggregate(),
        "parked without the reason: its own headers fill the frame"
    );
    let original = whole.headers().clone().unwrap_or_default().inner().clone();
    let original: BTreeMap<_, _> =
        original.into_iter().filter(|(name, _)| !PARKING_HEADERS.contains(&name.as_str())).collect();
    whole.with_headers(original.into())
}

/// Returns an upper bound on the size of a content header frame (AMQP 0-9-1, section 2.3.5.2).
fn header_frame_bytes(properties: &BasicProperties) -> usize {
    const FRAME: usize = 7 + 1;
    const CLASS_WEIGHT_BODY_SIZE_FLAGS: usize = 2 + 2 + 8 + 2;
    const MODE_PRIORITY_TIMESTAMP: usize = 1 + 1 + 8;
    let texts = [
        properties.content_type(),
        properties.content_encoding(),
        properties.correlation_id(),
        properties.reply_to(),
        properties.message_id(),
        properties.kind(),
        properties.app_id(),
        properties.cluster_id(),
    ];
    let texts: usize = texts.into_iter().flatten().map(|text| 1 + text.as_str().len()).sum();
    let headers = properties.headers().as_ref().map_or(0, table_bytes);
    FRAME + CLASS_WEIGHT_BODY_SIZE_FLAGS + MODE_PRIORITY_TIMESTAMP + texts + headers
}

fn table_bytes(table: &FieldTable) -> usize {
    4 + table.inner().iter().map(|(name, value)| 1 + name.as_str().len() + value_bytes(value)).sum::<usize>()
}

/// The encoded size of a table value, including its type tag.
fn value_bytes(value: &AMQPValue) -> usize {
    1 + match value {
        AMQPValue::Void => 0,
        AMQPValue::Boolean(_) | AMQPValue::ShortShortInt(_) | AMQPValue::ShortShortUInt(_) => 1,
        AMQPValue::ShortInt(_) | AMQPValue::ShortUInt(_) => 2,
        AMQPValue::LongInt(_) | AMQPValue::LongUInt(_) | AMQPValue::Float(_) => 4,
        AMQPValue::DecimalValue(_) => 5,
        AMQPValue::LongLongInt(_) | AMQPValue::Double(_) | AMQPValue::Timestamp(_) => 8,
        AMQPValue::ShortString(text) => 1 + text.as_str().len(),
        AMQPValue::LongString(text) => 4 + text.as_bytes().len(),
        AMQPValue::ByteArray(bytes) => 4 + bytes.as_slice().len(),
        AMQPValue::FieldArray(values) => 4 + values.as_slice().iter().map(value_bytes).sum::<usize>(),
        AMQPValue::FieldTable(table) => table_bytes(table),
    }
}

/// The headers added to a parked message.
const PARKING_HEADERS: [&str; 9] = [
    "inbox_parked_reason",
    "inbox_parked_error",
    "inbox_parked_attempts",
    "inbox_parked_first_failure",
    "inbox_parked_consumer",
    "inbox_parked_queue",
    "inbox_parked_message_id",
    "inbox_parked_exchange",
    "inbox_parked_routing_key",
];

/// Returns the original properties plus the parking headers. It omits `expiration`, which would delete the
/// parked copy, `CC`, which would route extra copies, and `user_id`, which the broker accepts only from that
/// user.
fn properties(settings: &Settings, consumer: &str, event: &Event, rejection: &Rejection) -> BasicProperties {
    let text = |text: &str| AMQPValue::LongString(LongString::from(text));
    let mut headers = event.properties.headers().as_ref().map(FieldTable::inner).cloned().unwrap_or_default();
    headers.remove("CC");
    let since = rejection
        .first_failed_at
        .unwrap_or_else(SystemTime::now)
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs();
    let values = [
        text(rejection.reason.outcome().as_str()),
        text(truncate(&rejection.error)),
        AMQPValue::LongInt(rejection.attempts),
        AMQPValue::Timestamp(since),
        text(consumer),
        text(&settings.queue),
        text(&event.message_id),
        text(&event.exchange),
        text(&event.routing_key),
    ];
    for (name, value) in PARKING_HEADERS.into_iter().zip(values) {
        headers.insert(ShortString::from(name), value);
    }
    postrider_amqp::copy_properties(&event.properties).with_headers(headers.into()).with_delivery_mode(2)
}

/// Truncates an error message to about 1,000 bytes, so that it fits in the header frame.
fn truncate(text: &str) -> &str {
    let end = text.char_indices().map(|(at, _)| at).find(|at| *at >= 1000);
    &text[..end.unwrap_or(text.len())]
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::consumer::handling::rejection::Reason;

    fn event(properties: BasicProperties) -> Event {
        Event {
            message_id: "f".to_owned(),
            event_type: "g".to_owned(),
            aggregate_type: None,
            aggregate_id: None,
            aggregate_seq: None,
            exchange: String::new(),
            routing_key: "q".to_owned(),
            redelivered: false,
            properties,
            body: Vec::new(),
        }
    }

    #[test]
    fn a_parked_copy_omits_only_expiration_user_id_and_cc() {
        let text = |text: &str| ShortString::from(text);
        let mut headers = FieldTable::default();
        headers.insert(text("aggregate_type"), AMQPValue::LongString("order".into()));
        headers.insert(text("CC"), AMQPValue::FieldArray(vec![AMQPValue::LongString("q".into())].into()));
        let original = BasicProperties::default()
            .with_content_type(text("a"))
            .with_content_encoding(text("b"))
            .with_priority(3)
            .with_correlation_id(text("d"))
            .with_reply_to(text("e"))
            .with_message_id(text("f"))
            .with_timestamp(7)
            .with_type(text("g"))
            .with_app_id(text("h"))
            .with_cluster_id(text("i"))
            .with_delivery_mode(2);
        let with_more =
            original.clone().with_headers(headers).with_expiration(text("60000")).with_user_id(text("shop"));
        let event = event(with_more);
        let rejection = Rejection {
            reason: Reason::Poison,
            error: "it cannot be read".to_owned(),
            attempts: 1,
            first_failed_at: Some(UNIX_EPOCH),
        };
        let parked = properties(&Settings::new("q"), "w", &event, &rejection);
        let headers = parked.headers().clone().expect("headers");
        assert!(headers.contains_key("aggregate_type") && headers.contains_key("inbox_parked_reason"));
        assert!(!headers.contains_key("CC"));
        assert_eq!(parked, original.with_headers(headers));
    }

    fn header(json: &Value) -> AMQPValue {
        match json {
            Value::Null => AMQPValue::Void,
            Value::Bool(value) => AMQPValue::Boolean(*value),
            Value::Number(number) => AMQPValue::LongLongInt(number.as_i64().unwrap()),
            Value::String(text) => AMQPValue::LongString(text.as_str().into()),
            Value::Array(items) => AMQPValue::FieldArray(items.iter().map(header).collect::<Vec<_>>().into()),
            Value::Object(members) => {
                let members = members.iter().map(|(name, value)| (name.as_str().into(), header(value)));
                AMQPValue::FieldTable(members.collect::<BTreeMap<_, _>>().into())
            }
        }
    }

    #[test]
    fn a_message_keeps_its_route() {
        let cases: Vec<Value> = serde_json::from_str(include_str!("../../../tests/routes.json")).unwrap();
        let rejection =
            Rejection { reason: Reason::Poison, error: String::new(), attempts: 1, first_failed_at: None };
        for case in cases {
            let receive = |step: &str, exchange: &str, key: &str, properties| {
                let event = Event::new(exchange, key, false, properties, Vec::new());
                assert_eq!(json!([event.exchange, event.routing_key]), case["expect"], "{step}: {case}");
                event
            };
            let headers = header(&case["headers"]).as_field_table().unwrap().clone();
            let first = BasicProperties::default().with_message_id("E-1".into()).with_headers(headers);
            let [exchange, key] = [0, 1].map(|at| case["delivered"][at].as_str().unwrap());
            let mut event = receive("delivered", exchange, key, first.clone());
            receive("deferred", &event.exchange, &event.routing_key, first);
            for queue in ["reports", "elsewhere"] {
                event =
                    receive(queue, "", queue, properties(&Settings::new("reports"), "w", &event, &rejection));
            }
        }
    }

    #[test]
    fn parking_headers_shrink_to_fit_the_frame() {
        let mut headers = FieldTable::default();
        headers.insert(ShortString::from("large"), AMQPValue::LongString("x".repeat(4000).into()));
        let event = event(BasicProperties::default().with_headers(headers.clone()));
        let settings = Settings::new("q");
        let rejection = Rejection {
            reason: Reason::Poison,
            error: "why ".repeat(250),
            attempts: 1,
            first_failed_at: Some(UNIX_EPOCH),
        };
        let names = |frame_max| {
            let parked = properties_within(frame_max, &settings, "w", &event, &rejection);
            assert!(header_frame_bytes(&parked) <= frame_max);
            let parked = parked.headers().clone().expect("headers");
            assert_eq!(parked.inner().get("large"), headers.inner().get("large"));
            let error = parked.inner().get("inbox_parked_error").cloned();
            (parked.inner().len(), error)
        };
        assert_eq!(names(8192), (10, Some(AMQPValue::LongString("why ".repeat(250).into()))));
        assert_eq!(names(5000), (10, Some(AMQPValue::LongString("".into()))));
        assert_eq!(names(4096), (1, None));
    }
}
