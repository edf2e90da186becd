//! The JSON in which a deferred message keeps everything but its body.
//!
//! The libraries of all languages share this format, and it is stored data, so it must stay readable. Absent
//! properties are left out, and unknown keys are ignored. A header is `[name, [tag, value]]`. Text that is not valid
//! UTF-8 is written as `{"base64": …}`.
//!
//! Each level of a table takes three levels of JSON, and `serde_json` refuses more than 128 of those. The JSON is therefore read
//! one level at a time, as [`RawValue`]s.

use std::collections::HashMap;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use lapin::BasicProperties;
use lapin::types::{AMQPValue, DecimalValue, FieldTable, ShortString};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::consumer::errors::BoxError;
use crate::consumer::event::Event;

/// How many levels of tables and arrays a stored header may have. The limit protects the stack.
const DEPTH_MAX: u8 = 100;

type Pair<'a> = (&'a RawValue, &'a RawValue);
type Getter = fn(&BasicProperties) -> &Option<ShortString>;
type Setter = fn(BasicProperties, ShortString) -> BasicProperties;

/// The properties that are text.
const TEXTS: [(&str, Getter, Setter); 10] = [
    ("message_id", BasicProperties::message_id, BasicProperties::with_message_id),
    ("type", BasicProperties::kind, BasicProperties::with_type),
    ("correlation_id", BasicProperties::correlation_id, BasicProperties::with_correlation_id),
    ("reply_to", BasicProperties::reply_to, BasicProperties::with_reply_to),
    ("content_type", BasicProperties::content_type, BasicProperties::with_content_type),
    ("content_encoding", BasicProperties::content_encoding, BasicProperties::with_content_encoding),
    ("expiration", BasicProperties::expiration, BasicProperties::with_expiration),
    ("user_id", BasicProperties::user_id, BasicProperties::with_user_id),
    ("app_id", BasicProperties::app_id, BasicProperties::with_app_id),
    ("cluster_id", BasicProperties::cluster_id, BasicProperties::with_cluster_id),
];

pub(super) fn encode(event: &Event) -> Vec<u8> {
    let properties = &event.properties;
    let texts = TEXTS.map(|(name, get, _)| (name, get(properties).as_ref().map(|text| text.as_str().into())));
    let others = [
        ("exchange", Some(event.exchange.as_str().into())),
        ("routing_key", Some(event.routing_key.as_str().into())),
        ("redelivered", Some(event.redelivered.into())),
        ("delivery_mode", properties.delivery_mode().map(Value::from)),
        ("priority", properties.priority().map(Value::from)),
        ("timestamp", properties.timestamp().map(Value::from)),
        ("headers", properties.headers().as_ref().map(encode_table)),
    ];
    let present = others.into_iter().chain(texts).filter_map(|(name, value)| Some((name.to_owned(), value?)));
    Value::Object(present.collect()).to_string().into_bytes()
}

fn encode_table(table: &FieldTable) -> Value {
    table.inner().iter().map(|(name, value)| json!([name.as_str(), encode_value(value)])).collect()
}

fn encode_value(value: &AMQPValue) -> Value {
    // Debug prints the shortest text that is read back as the same number.
    let float = |number: &dyn std::fmt::Debug| format!("{number:?}").replace("inf", "Infinity");
    match value {
        AMQPValue::Void => json!(["null", null]),
        AMQPValue::Boolean(flag) => json!(["bool", flag]),
        AMQPValue::ShortShortInt(number) => json!(["int8", number.to_string()]),
        AMQPValue::ShortShortUInt(number) => json!(["uint8", number.to_string()]),
        AMQPValue::ShortInt(number) => json!(["int16", number.to_string()]),
        AMQPValue::ShortUInt(number) => json!(["uint16", number.to_string()]),
        AMQPValue::LongInt(number) => json!(["int32", number.to_string()]),
        AMQPValue::LongUInt(number) => json!(["uint32", number.to_string()]),
        AMQPValue::LongLongInt(number) => json!(["int64", number.to_string()]),
        AMQPValue::Timestamp(seconds) => json!(["timestamp", seconds.to_string()]),
        AMQPValue::Float(number) => json!(["float32", float(number)]),
        AMQPValue::Double(number) => json!(["float64", float(number)]),
        AMQPValue::DecimalValue(number) => json!(["decimal", [number.scale, number.value.to_string()]]),
        AMQPValue::ShortString(text) => json!(["text", text.as_str()]),
        AMQPValue::LongString(text) => match str::from_utf8(text.as_bytes()) {
            Ok(text) => json!(["text", text]),
            Err(_) => json!(["text", { "base64": BASE64.encode(text.as_bytes()) }]),
        },
        AMQPValue::ByteArray(bytes) => json!(["bytes", BASE64.encode(bytes.as_slice())]),
        AMQPValue::FieldArray(values) => {
            json!(["array", values.as_slice().iter().map(encode_value).collect::<Value>()])
        }
        AMQPValue::FieldTable(table) => json!(["table", encode_table(table)]),
    }
}

/// Returns the event with an empty body. A property or header name that is not UTF-8 is an error, because a handler
/// would not have been called for its delivery either.
pub(super) fn decode(stored: &[u8]) -> Result<Event, BoxError> {
    let stored: HashMap<String, Option<&RawValue>> = serde_json::from_slice(stored)?;
    let get = |name: &str| stored.get(name).copied().flatten();
    let mut properties = BasicProperties::default();
    for (name, _, set) in TEXTS {
        if let Some(text) = get(name) {
            properties = set(properties, short_string(text)?);
        }
    }
    if let Some(mode) = get("delivery_mode") {
        properties = properties.with_delivery_mode(number(mode)?);
    }
    if let Some(priority) = get("priority") {
        properties = properties.with_priority(number(priority)?);
    }
    if let Some(seconds) = get("timestamp") {
        properties = properties.with_timestamp(timestamp(seconds)?);
    }
    if let Some(headers) = get("headers") {
        properties = properties.with_headers(decode_table(headers, DEPTH_MAX)?);
    }
    // A route that was restored from the headers can be longer than a short string.
    let exchange = get("exchange").map(utf8).transpose()?.unwrap_or_default();
    let routing_key = get("routing_key").map(utf8).transpose()?.unwrap_or_default();
    let redelivered = get("redelivered").map(parse).transpose()?.unwrap_or_default();
    Ok(Event::new(&exchange, &routing_key, redelivered, properties, Vec::new()))
}

/// Reads a table whose values may have up to `levels` levels.
fn decode_table(entries: &RawValue, levels: u8) -> Result<FieldTable, BoxError> {
    let mut table = FieldTable::default();
    for (name, value) in parse::<Vec<Pair<'_>>>(entries)? {
        table.insert(short_string(name)?, decode_value(value, levels)?);
    }
    Ok(table)
}

fn decode_array(items: &RawValue, levels: u8) -> Result<Vec<AMQPValue>, BoxError> {
    parse::<Vec<&RawValue>>(items)?.into_iter().map(|item| decode_value(item, levels)).collect()
}

fn decode_value(tagged: &RawValue, levels: u8) -> Result<AMQPValue, BoxError> {
    let (tag, value): Pair<'_> = parse(tagged)?;
    let inner_levels =
        || levels.checked_sub(1).ok_or_else(|| format!("a header has more than {DEPTH_MAX} levels"));
    Ok(match parse::<String>(tag)?.as_str() {
        "null" => AMQPValue::Void,
        "bool" => AMQPValue::Boolean(parse(value)?),
        "int8" => AMQPValue::ShortShortInt(number(value)?),
        "uint8" => AMQPValue::ShortShortUInt(number(value)?),
        "int16" => AMQPValue::ShortInt(number(value)?),
        "uint16" => AMQPValue::ShortUInt(number(value)?),
        "int32" => AMQPValue::LongInt(number(value)?),
        "uint32" => AMQPValue::LongUInt(number(value)?),
        "int64" => AMQPValue::LongLongInt(number(value)?),
        "timestamp" => AMQPValue::Timestamp(timestamp(value)?),
        "float32" => AMQPValue::Float(number(value)?),
        "float64" => AMQPValue::Double(number(value)?),
        "decimal" => {
            let (scale, unscaled): Pair<'_> = parse(value)?;
            // Some clients read these 32 bits as a signed number.
            let value = number(unscaled).or_else(|_| number(unscaled).map(i32::cast_unsigned))?;
            AMQPValue::DecimalValue(DecimalValue { scale: number(scale)?, value })
        }
        "text" => AMQPValue::LongString(text(value)?.into()),
        "bytes" => AMQPValue::ByteArray(base64(value)?.into()),
        "array" => AMQPValue::FieldArray(decode_array(value, inner_levels()?)?.into()),
        "table" => AMQPValue::FieldTable(decode_table(value, inner_levels()?)?),
        other => return Err(format!("the header type {other:?} is unknown").into()),
    })
}

fn parse<'a, T: Deserialize<'a>>(value: &'a RawValue) -> Result<T, BoxError> {
    Ok(serde_json::from_str(value.get())?)
}

fn base64(value: &RawValue) -> Result<Vec<u8>, BoxError> {
    Ok(BASE64.decode(parse::<String>(value)?)?)
}

fn text(value: &RawValue) -> Result<Vec<u8>, BoxError> {
    if value.get().starts_with('{') {
        base64(parse::<HashMap<String, &RawValue>>(value)?.get("base64").ok_or("a string is expected")?)
    } else {
        Ok(parse::<String>(value)?.into())
    }
}

fn utf8(value: &RawValue) -> Result<String, BoxError> {
    Ok(String::from_utf8(text(value)?)?)
}

fn short_string(value: &RawValue) -> Result<ShortString, BoxError> {
    Ok(ShortString::try_new(utf8(value)?)?)
}

/// Reads a JSON number, or a number in a string.
fn number<T: FromStr<Err: Into<BoxError>>>(value: &RawValue) -> Result<T, BoxError> {
    let digits = if value.get().starts_with('"') { parse(value)? } else { value.get().to_owned() };
    digits.parse().map_err(Into::into)
}

/// Some clients read a timestamp as a signed number.
fn timestamp(value: &RawValue) -> Result<u64, BoxError> {
    number(value).or_else(|_| number(value).map(i64::cast_unsigned))
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: &str = r#"{
        "exchange": "postrider", "routing_key": "order.placed", "redelivered": true, "message_id": "a", "type": "b",
        "correlation_id": "c", "reply_to": "d", "content_type": "e", "content_encoding": "f", "delivery_mode": 2,
        "priority": 1, "expiration": "60000", "timestamp": 1700000000, "user_id": "g", "app_id": "h\u0000",
        "cluster_id": "", "headers": [
            ["aggregate_seq", ["int64", "9223372036854775807"]],
            ["floats", ["array", [["float32", "0.1"], ["float64", "1e300"], ["float64", "-0.0"], ["float64", "NaN"],
                ["float32", "Infinity"], ["float64", "-Infinity"], ["decimal", [2, "1999"]]]]],
            ["integers", ["array", [["int8", "-128"], ["uint8", "255"], ["int16", "-32768"], ["uint16", "65535"],
                ["int32", "-1"], ["uint32", "4294967295"], ["timestamp", "7"]]]],
            ["others", ["table", [["a", ["bool", true]], ["b", ["null", null]], ["c", ["bytes", "/wA="]],
                ["d", ["text", {"base64": "/w=="}]], ["e", ["text", "é"]]]]]]}"#;

    #[test]
    fn every_property_and_header_type_survives() -> Result<(), BoxError> {
        let event = decode(STORED.as_bytes())?;
        assert_eq!((event.message_id.as_str(), event.event_type.as_str()), ("a", "b"));
        assert_eq!((event.aggregate_seq, event.redelivered), (Some(i64::MAX), true));
        assert_eq!(serde_json::from_slice::<Value>(&encode(&event))?, serde_json::from_str::<Value>(STORED)?);
        Ok(())
    }

    #[test]
    fn absent_properties_stay_absent_and_unknown_keys_are_ignored() -> Result<(), BoxError> {
        let event = decode(br#"{"exchange": "", "routing_key": "q", "newer": 1}"#)?;
        assert_eq!(event, Event::new("", "q", false, BasicProperties::default(), Vec::new()));
        let expected = json!({"exchange": "", "routing_key": "q", "redelivered": false});
        assert_eq!(serde_json::from_slice::<Value>(&encode(&event))?, expected);
        Ok(())
    }

    #[test]
    fn a_negative_decimal_keeps_its_bits() -> Result<(), BoxError> {
        let expected = AMQPValue::DecimalValue(DecimalValue { scale: 1, value: u32::MAX });
        assert_eq!(decode_value(serde_json::from_str(r#"["decimal", [1, "-1"]]"#)?, 0)?, expected);
        Ok(())
    }

    fn with_headers(headers: impl IntoIterator<Item = (&'static str, AMQPValue)>) -> Event {
        let headers = headers.into_iter().map(|(name, value)| (name.into(), value));
        let table = headers.collect::<std::collections::BTreeMap<_, _>>().into();
        Event::new("", "q", false, BasicProperties::default().with_headers(table), Vec::new())
    }

    #[test]
    fn the_deepest_stored_header_is_read_back() -> Result<(), BoxError> {
        let wrappers: [fn(AMQPValue) -> AMQPValue; 2] = [
            |inner| AMQPValue::FieldArray(vec![inner].into()),
            |inner| AMQPValue::FieldTable(std::collections::BTreeMap::from([("a".into(), inner)]).into()),
        ];
        for wrap in wrappers {
            let deepest = (0..DEPTH_MAX).fold(AMQPValue::Void, |inner, _| wrap(inner));
            let event = with_headers([("deep", deepest.clone())]);
            assert_eq!(decode(&encode(&event))?, event);
            assert!(decode(&encode(&with_headers([("deep", wrap(deepest))]))).is_err());
        }
        Ok(())
    }

    #[test]
    fn a_deeper_header_from_another_library_is_an_error() {
        let header = format!("{}{}", r#"["array", ["#.repeat(20_000), "]]".repeat(20_000));
        let error = decode(format!(r#"{{"headers": [["deep", {header}]]}}"#).as_bytes()).unwrap_err();
        assert_eq!(error.to_string(), "a header has more than 100 levels");
    }

    #[test]
    fn a_restored_route_of_any_length_is_read_back() -> Result<(), BoxError> {
        let long = AMQPValue::LongString("x".repeat(300).into());
        let event = with_headers([("postrider_exchange", long.clone()), ("postrider_routing_key", long)]);
        assert_eq!((event.exchange.len(), event.routing_key.len()), (300, 300));
        assert_eq!(decode(&encode(&event))?, event);
        Ok(())
    }

    #[test]
    fn unreadable_properties_are_an_error() {
        let too_long = format!(r#"{{"type": "{}"}}"#, "x".repeat(256));
        for stored in [
            "",
            "[]",
            &too_long,
            r#"{"type": {"base64": "/w=="}}"#,
            r#"{"priority": 256}"#,
            r#"{"headers": [["a", ["int8", "128"]]]}"#,
            r#"{"headers": [["a", ["newer", "1"]]]}"#,
            r#"{"headers": [["a"]]}"#,
        ] {
            assert!(decode(stored.as_bytes()).is_err(), "{stored}");
        }
    }
}
