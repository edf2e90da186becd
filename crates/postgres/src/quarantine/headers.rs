//! The format of the column `headers`: an AMQP header table as an ordered JSON object.
//!
//! Integers are read as 64-bit, except `event_version`. A timestamp is `{"timestamp": SECONDS}`. A table that
//! contained an invalid header is stored, but [`read()`] rejects it until an operator corrects it.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use postrider_relay::HeaderValue;
use postrider_relay::quarantine::StoredMessage;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

type Table = Vec<(Arc<str>, HeaderValue)>;

/// The only header that is a 32-bit integer.
const INT: &str = "event_version";

/// The headers that the relay adds to a replayed event.
const REPLAY: [&str; 3] = ["postrider_replay", "postrider_exchange", "postrider_routing_key"];

/// The key that preserves message properties which their text columns cannot represent.
const TEXTS: &str = "postrider_texts";

/// Message properties by column name.
pub(super) type Texts = BTreeMap<String, String>;

/// Serializes the headers and `texts`. Each invalid header in `bad` becomes a one-element array of its text,
/// which PostgreSQL accepts however deeply the original was nested, and which [`read()`] rejects.
pub(super) fn write(
    headers: &[(Arc<str>, HeaderValue)],
    bad: &[(Box<str>, Box<str>)],
    texts: &BTreeMap<&str, &str>,
) -> String {
    let bad = bad.iter().map(|(name, printed)| (&**name, Scalar::Bad([printed])));
    let headers = headers.iter().map(|(name, value)| {
        let scalar = match value {
            HeaderValue::Text(text) => Scalar::Text(text),
            HeaderValue::Bool(value) => Scalar::Bool(*value),
            HeaderValue::Int(value) => Scalar::Integer((*value).into()),
            HeaderValue::Long(value) => Scalar::Integer(*value),
            HeaderValue::Timestamp(timestamp) => Scalar::Time(Time { timestamp: *timestamp }),
        };
        (&**name, scalar)
    });
    let texts = (!texts.is_empty()).then_some((TEXTS, Scalar::Texts(texts)));
    let mut json = serde_json::Serializer::new(Vec::new());
    json.collect_map(headers.chain(bad).chain(texts)).expect("texts, booleans, integers and lists are JSON");
    String::from_utf8(json.into_inner()).expect("JSON is UTF-8")
}

/// Parses the column. If a name repeats, the last value wins. Errors never quote a value.
pub(super) fn read(json: &str) -> Result<(Table, Texts), String> {
    let Pairs(pairs) = serde_json::from_str(json).map_err(|_| "headers is not a JSON object".to_owned())?;
    let mut table = Table::with_capacity(pairs.len());
    let mut places = HashMap::with_capacity(pairs.len());
    let mut texts = Texts::new();
    for (name, raw) in pairs {
        if name == TEXTS {
            texts = serde_json::from_str(raw.get())
                .map_err(|_| format!("{TEXTS} is not an object of strings"))?;
            continue;
        }
        let value = value(&name, raw.get()).map_err(|what| format!("the header {name:?} {what}"))?;
        if let Some(&place) = places.get(&name) {
            let pair: &mut (Arc<str>, HeaderValue) = &mut table[place];
            pair.1 = value;
        } else {
            table.push((Arc::from(&*name), value));
            places.insert(name, table.len() - 1);
        }
    }
    Ok((table, texts))
}

fn value(name: &str, raw: &str) -> Result<HeaderValue, &'static str> {
    // Edits follow the rules for outbox rows, because a forged `postrider_position` would break the matching
    // of returned messages. Only the relay's own entries are allowed.
    if name.starts_with("postrider_") && !REPLAY.contains(&name) && !StoredMessage::is_reserved_entry(name) {
        return Err("has a reserved name");
    }
    if matches!(name, "CC" | "BCC") {
        return Err("would make the broker route copies of the message");
    }
    match raw.as_bytes().first() {
        Some(b't') => Ok(HeaderValue::Bool(true)),
        Some(b'f') => Ok(HeaderValue::Bool(false)),
        Some(b'"') => serde_json::from_str(raw).map(HeaderValue::Text).map_err(|_| "is not valid Unicode"),
        Some(b'n') => Err("is null"),
        Some(b'{') => serde_json::from_str::<Time>(raw)
            .map(|time| HeaderValue::Timestamp(time.timestamp))
            .map_err(|_| "is nested"),
        Some(b'[') => Err("is nested"),
        _ if name == INT => raw.parse().map(HeaderValue::Int).map_err(|_| "is not a 32-bit integer"),
        _ => raw.parse().map(HeaderValue::Long).map_err(|_| "is not a 64-bit integer"),
    }
}

/// Whole seconds since the Unix epoch.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Time {
    timestamp: u64,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Scalar<'a> {
    Text(&'a str),
    Bool(bool),
    Integer(i64),
    Time(Time),
    Bad([&'a str; 1]),
    Texts(&'a BTreeMap<&'a str, &'a str>),
}

/// The members of a JSON object, in order.
struct Pairs<'a>(Vec<(String, &'a RawValue)>);

impl<'de: 'a, 'a> Deserialize<'de> for Pairs<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct InOrder;
        impl<'de> Visitor<'de> for InOrder {
            type Value = Pairs<'de>;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut pairs = Vec::new();
                while let Some(pair) = map.next_entry()? {
                    pairs.push(pair);
                }
                Ok(Pairs(pairs))
            }
        }
        deserializer.deserialize_map(InOrder)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn value() -> impl Strategy<Value = HeaderValue> {
        prop_oneof![
            any::<String>().prop_map(|text| HeaderValue::Text(text.into())),
            any::<bool>().prop_map(HeaderValue::Bool),
            any::<i64>().prop_map(HeaderValue::Long),
            any::<u64>().prop_map(HeaderValue::Timestamp),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn headers_round_trip_in_order(
            others in proptest::collection::hash_map(any::<String>(), value(), 0..20),
            version in proptest::option::of(any::<i32>()),
        ) {
            let version = version.map(|version| (Arc::from(INT), HeaderValue::Int(version)));
            let others = others.into_iter().filter(|(name, _)| name != INT);
            let table: Table =
                version.into_iter().chain(others.map(|(name, value)| (Arc::from(name), value))).collect();
            prop_assert_eq!(read(&write(&table, &[], &BTreeMap::new())), Ok((table, Texts::new())));
        }

        #[test]
        fn arbitrary_input_does_not_panic(json: String) {
            let _ = read(&json);
        }
    }

    #[test]
    fn the_replay_marker_and_texts_round_trip() {
        let table = [(Arc::from("postrider_replay"), HeaderValue::Bool(true))];
        let texts = BTreeMap::from([("message_id", "Ł\0")]);
        let read = read(&write(&table, &[], &texts));
        assert_eq!(read, Ok((table.to_vec(), [("message_id".to_owned(), "Ł\0".to_owned())].into())));
    }

    #[test]
    fn invalid_headers_stay_invalid() {
        let table = [(Arc::from("good"), HeaderValue::Long(1))];
        let written = write(&table, &[("a".into(), "{\"b\":  1}".into())], &BTreeMap::new());
        assert_eq!(written, r#"{"good":1,"a":["{\"b\":  1}"]}"#);
        assert_eq!(read(&written), Err(r#"the header "a" is nested"#.to_owned()));
        for name in ["CC", "n", "headers"] {
            let written = write(&table, &[(name.into(), "\"x\"".into())], &BTreeMap::new());
            assert!(read(&written).is_err(), "{written}");
        }
    }

    #[test]
    fn errors_name_the_header_but_not_its_value() {
        let check = |json: &str, expected: &str| assert_eq!(read(json), Err(expected.to_owned()), "{json}");
        for json in ["", "null", "[]", "1", "{", "{}{}", r#"{"a": 01}"#] {
            check(json, "headers is not a JSON object");
        }
        check(&format!(r#"{{"a": {}}}"#, "[".repeat(100_000)), "headers is not a JSON object");
        check(r#"{"postrider_position": 1}"#, r#"the header "postrider_position" has a reserved name"#);
        check(r#"{"postrider_texts": {"a": 1}}"#, "postrider_texts is not an object of strings");
        check(r#"{"CC": "x"}"#, r#"the header "CC" would make the broker route copies of the message"#);
        check(r#"{"a": null}"#, r#"the header "a" is null"#);
        check(r#"{"a": {"b": 1}}"#, r#"the header "a" is nested"#);
        check(r#"{"a": "\ud800"}"#, r#"the header "a" is not valid Unicode"#);
        check(r#"{"a": 9223372036854775808}"#, r#"the header "a" is not a 64-bit integer"#);
        check(r#"{"event_version": 2147483648}"#, r#"the header "event_version" is not a 32-bit integer"#);
    }
}
