//! Classifies the differences between the relay's and Debezium's message for the same event.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;
use testenv::consumer::Delivery;
use testenv::consumer::Value::Text;

/// A part of the message, and how it differs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Difference {
    pub(super) part: String,
    pub(super) how: &'static str,
}

const ADDED: &str = "only Postrider's has it";
const MISSING: &str = "only Debezium's has it";
const OTHER: &str = "another value";
const QUOTED: &str = "Debezium's is a JSON string";
const SPACE: &str = "Debezium's has other white space";
const ESCAPES: &str = "Debezium's has other escapes";
const DIGITS: &str = "Debezium's has other digits";
const LACKS_NULLS: &str = "Debezium's lacks what is null";
const NO_VALUE: &str = "Postrider's is empty";

/// The expected differences, as message part, kind of difference and reason.
const INTENDED: [(&str, &str, &str); 16] = [
    ("app_id", ADDED, "identifies the publisher"),
    ("content_type", ADDED, "describes the body's format"),
    ("message_id", ADDED, "the event's id, where consumers and the inbox look for it"),
    ("type", ADDED, "the router drops the type column"),
    ("header aggregate_type", ADDED, "part of the ordering key"),
    ("header aggregate_id", ADDED, "Debezium's RabbitMQ sink drops the record key"),
    ("header payload_null", ADDED, "distinguishes NULL from an empty payload"),
    ("header postrider_position", ADDED, "locates the event in the WAL"),
    ("header __debezium.*", MISSING, "Debezium's internal context"),
    ("header id", QUOTED, "an id is text"),
    ("body", NO_VALUE, "NULL is no payload: Debezium's body is the word default or null"),
    ("body", QUOTED, "the payload is JSON already; Debezium leaves what it cannot expand as a string"),
    ("body", SPACE, "the payload stays as Postgres prints it"),
    ("body", ESCAPES, "the same text: JSON may escape a letter or not"),
    ("body", DIGITS, "numbers keep their digits"),
    ("body", LACKS_NULLS, "nothing is taken out of a payload"),
];

impl Difference {
    /// The reason for this difference, or `None` if it is unexpected.
    pub(super) fn reason(&self) -> Option<&'static str> {
        let intended = INTENDED.iter().find(|(part, how, _)| self.part == *part && self.how == *how);
        intended.map(|(_, _, reason)| *reason)
    }
}

/// Lists expected differences that did not occur.
pub(super) fn not_observed(seen: &BTreeSet<Difference>) -> Vec<String> {
    let not_observed =
        INTENDED.iter().filter(|(part, how, _)| !seen.iter().any(|one| one.part == *part && one.how == *how));
    not_observed.map(|(part, how, _)| format!("{part}: {how}")).collect()
}

/// All differences between the relay's message and Debezium's, each with both values.
pub(super) fn differences(ours: &Delivery, theirs: &Delivery) -> Vec<(Difference, String)> {
    let (our_parts, their_parts) = (parts(ours), parts(theirs));
    let names: BTreeSet<&String> = our_parts.keys().chain(their_parts.keys()).collect();
    let found = names.into_iter().filter_map(|name| {
        let (ours, theirs) = (our_parts.get(name), their_parts.get(name));
        let how = match (ours, theirs) {
            (Some(ours), Some(theirs)) if name == "body" => body(ours, theirs)?,
            (Some(ours), Some(theirs)) => value(ours, theirs)?,
            (Some(_), None) => ADDED,
            (None, _) => MISSING,
        };
        Some((Difference { part: name.clone(), how }, format!("{ours:?}, {theirs:?}")))
    });
    found.collect()
}

/// Flattens a message into named values. Non-string headers are prefixed with their AMQP type.
fn parts(delivery: &Delivery) -> BTreeMap<String, String> {
    let sent = &delivery.properties;
    let properties = [
        ("exchange", Some(delivery.exchange.clone())),
        ("routing key", Some(delivery.routing_key.clone())),
        ("content_type", sent.content_type.clone()),
        ("content_encoding", sent.content_encoding.clone()),
        ("delivery_mode", sent.delivery_mode.map(|mode| mode.to_string())),
        ("priority", sent.priority.map(|priority| priority.to_string())),
        ("correlation_id", sent.correlation_id.clone()),
        ("message_id", sent.message_id.clone()),
        ("timestamp", sent.timestamp.map(|seconds| seconds.to_string())),
        ("type", sent.message_type.clone()),
        ("app_id", sent.app_id.clone()),
        ("body", Some(String::from_utf8_lossy(&delivery.body).into_owned())),
    ];
    let properties = properties.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    let headers = delivery.headers.iter().map(|(name, value)| {
        // Debezium's context headers are treated as one part.
        let name = if name.starts_with("__debezium.") { "__debezium.*" } else { name };
        let value = match value {
            Text(text) => text.clone(),
            other => other.to_string(),
        };
        (format!("header {name}"), value)
    });
    properties.chain(headers).collect()
}

fn value(ours: &str, theirs: &str) -> Option<&'static str> {
    if ours == theirs {
        return None;
    }
    Some(if serde_json::from_str::<String>(theirs).is_ok_and(|text| text == ours) { QUOTED } else { OTHER })
}

fn body(ours: &str, theirs: &str) -> Option<&'static str> {
    if ours.is_empty() && matches!(theirs, "default" | "null") {
        return Some(NO_VALUE);
    }
    let how = value(ours, theirs)?;
    if how == QUOTED {
        return Some(QUOTED);
    }
    if compact(ours, true) == compact(theirs, true) {
        return Some(SPACE);
    }
    let same_words = compact(ours, false) == compact(theirs, false);
    let (Ok(mut ours), Ok(theirs)) = (ours.parse::<Json>(), theirs.parse::<Json>()) else {
        return Some(OTHER);
    };
    if ours == theirs {
        return Some(if same_words { ESCAPES } else { DIGITS });
    }
    drop_nulls(&mut ours);
    Some(if ours == theirs { LACKS_NULLS } else { OTHER })
}

/// Removes whitespace between JSON tokens. String contents are kept only if `strings` is set.
fn compact(json: &str, strings: bool) -> String {
    let (mut in_string, mut escaped) = (false, false);
    let keep = |letter: &char| {
        let keep = if in_string { strings } else { !letter.is_ascii_whitespace() };
        in_string ^= *letter == '"' && !escaped;
        escaped = *letter == '\\' && !escaped;
        keep
    };
    json.chars().filter(keep).collect()
}

/// Recursively removes null object members.
fn drop_nulls(value: &mut Json) {
    match value {
        Json::Object(members) => {
            members.retain(|_, member| !member.is_null());
            members.values_mut().for_each(drop_nulls);
        }
        Json::Array(items) => items.iter_mut().for_each(drop_nulls),
        Json::Null | Json::Bool(_) | Json::Number(_) | Json::String(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_differ_in_known_ways() {
        let check = |ours: &str, theirs: &str, expected| {
            assert_eq!(body(ours, theirs), expected, "{ours} {theirs}");
        };
        check(r#"{"a": 1}"#, r#"{"a": 1}"#, None);
        check("", "default", Some(NO_VALUE));
        check("", "null", Some(NO_VALUE));
        check(r#"{"a": "b"}"#, r#""{\"a\": \"b\"}""#, Some(QUOTED));
        check(r#"{"a \" b": 1}"#, r#"{"a \" b":1}"#, Some(SPACE));
        check(r#"{"a b": 1}"#, r#"{"ab":1}"#, Some(OTHER));
        check(r#"{"a": "é"}"#, r#"{"a":"\u00e9"}"#, Some(ESCAPES));
        check(r#"{"a": 1.00000000000000000001}"#, r#"{"a":1.0}"#, Some(DIGITS));
        check(r#"{"a": {"b": null}}"#, r#"{"a":{}}"#, Some(LACKS_NULLS));
        check(r#"{"a": 1}"#, r#"{"a":2}"#, Some(OTHER));
        check(r#"{"a": 1}"#, "default", Some(OTHER));
    }
}
