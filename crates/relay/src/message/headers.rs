//! Reserved header names, and the conversion of a row's JSON headers to AMQP headers.
//!
//! A row cannot set a reserved header. Otherwise it could forge `postrider_position`, which matches a
//! returned message to its event. The exceptions are `traceparent`, which OpenTelemetry's propagators write there,
//! and `event_version` and `causation_id`. Each counts only if the row has not set its column.

use std::collections::BTreeMap;

use super::header_table::HeaderTable;
use super::header_value::HeaderValue;
use super::json::for_each_member;
use super::limits::{HEADER_BYTES_MAX, SHORT_STRING_BYTES_MAX, check_header_size};
use super::reason::{MappingError, Reason};

/// The headers of a message under construction.
#[derive(Debug, Default)]
pub(crate) struct Headers {
    pub(crate) all: HeaderTable,
    /// The reserved names that were dropped from the row's headers.
    pub(crate) dropped: Vec<Box<str>>,
    /// Silently drop arrays and objects instead of rejecting the row.
    pub(crate) only_flat: bool,
    /// The row has no trace context in a column, so it may have one among its headers.
    pub(crate) accepts_traceparent: bool,
    /// The reserved names, other than `traceparent`, whose columns the row has not set.
    pub(crate) unset_columns: [Option<&'static str>; 2],
    /// The row's header `traceparent`, if it was accepted.
    pub(crate) traceparent: Option<String>,
    /// Row headers that AMQP cannot represent, with their JSON text.
    pub(crate) bad: Vec<(Box<str>, Box<str>)>,
}

pub(crate) const AGGREGATE_TYPE: &str = "aggregate_type";
pub(crate) const AGGREGATE_ID: &str = "aggregate_id";
pub(crate) const EVENT_VERSION: &str = "event_version";
pub(crate) const AGGREGATE_SEQ: &str = "aggregate_seq";
pub(crate) const CAUSATION_ID: &str = "causation_id";
pub(crate) const OCCURRED_AT: &str = "occurred_at";
pub(crate) const TRACEPARENT: &str = "traceparent";
pub(crate) const PAYLOAD_NULL: &str = "payload_null";
const POSITION: &str = "postrider_position";
pub(crate) const REPLAY: &str = "postrider_replay";

/// Whether `name` is reserved for Postrider, so that rows and columns cannot set it.
pub fn is_own_header(name: &str) -> bool {
    const RESERVED: [&str; 8] = [
        AGGREGATE_TYPE,
        AGGREGATE_ID,
        EVENT_VERSION,
        AGGREGATE_SEQ,
        CAUSATION_ID,
        OCCURRED_AT,
        TRACEPARENT,
        PAYLOAD_NULL,
    ];
    name.starts_with("postrider_") || RESERVED.contains(&name)
}

impl Headers {
    /// Adds a row's headers from a flat JSON object. For a duplicate name the last value wins. The error text
    /// contains no header value.
    pub(crate) fn add_row(&mut self, json: &str) -> Result<(), MappingError> {
        self.convert(json, |_, _, _, why| Err((Reason::BadHeader, why)))
    }

    /// Adds the valid headers and collects the others in `bad`.
    pub(crate) fn add_row_leniently(&mut self, json: &str) {
        let keep_invalid = |headers: &mut Headers, name: Box<str>, raw: &str, _| {
            headers.bad.push((name, raw.into()));
            Ok(())
        };
        if let Err((reason, _)) = self.convert(json, keep_invalid) {
            // Oversized headers are stored only once, with the row's other columns.
            let text = if reason == Reason::HeaderTooLarge { "too large, see outbox_row" } else { json };
            self.bad.push(("headers".into(), text.into()));
        }
    }

    fn convert(
        &mut self,
        json: &str,
        mut on_invalid: impl FnMut(&mut Headers, Box<str>, &str, String) -> Result<(), MappingError>,
    ) -> Result<(), MappingError> {
        /// Counts against the limit for each member, which bounds the number of tiny ones.
        const MEMBER_OVERHEAD: usize = 32;
        // Some ORMs write JSON `null` for an absent object.
        if json.trim_ascii() == "null" {
            return Ok(());
        }
        // Every member counts unless nested ones are dropped, so a huge object need not be parsed at all.
        if !self.only_flat {
            check_header_size(json.len())?;
        }
        let (mut object, mut bytes) = (BTreeMap::new(), 0);
        for_each_member(json, |name, raw| {
            if self.only_flat && raw.starts_with(['{', '[']) {
                object.remove(&*name);
                return;
            }
            bytes += name.len() + raw.len() + MEMBER_OVERHEAD;
            if bytes <= HEADER_BYTES_MAX {
                object.insert(Box::<str>::from(name), raw);
            }
        })
        .map_err(|_| (Reason::BadHeader, "the row's headers are not a JSON object".to_owned()))?;
        check_header_size(bytes)?;
        // Headers that were copied from a received message describe that event, and not this one.
        if object.contains_key(POSITION) {
            self.unset_columns = [None; 2];
        }
        for (name, raw) in object {
            if let Err(why) = self.add_member(&name, raw) {
                on_invalid(self, name, raw, why)?;
            }
        }
        Ok(())
    }

    /// Adds one member of the row's headers, given its JSON text, or explains why it is invalid.
    fn add_member(&mut self, name: &str, raw: &str) -> Result<(), String> {
        if name.len() > u8::MAX.into() {
            return Err(format!("a header's name has {} bytes, the limit is 255", name.len()));
        }
        if matches!(name, "CC" | "BCC") {
            return Err(format!("the header {name} would make the broker route copies of the message"));
        }
        if name == TRACEPARENT
            && self.accepts_traceparent
            && let Some(traceparent) = trace_context(raw)
        {
            // An empty column has already added an empty header.
            self.all.set(name, HeaderValue::Text(&traceparent));
            self.traceparent = Some(traceparent);
        } else if let Some(value) = self.in_place_of_column(name, raw) {
            self.all.set(name, value.borrowed());
        } else if is_own_header(name) {
            self.dropped.push(name.into());
        } else if let Some(value) = scalar(raw).map_err(|what| format!("the header {name:?} {what}"))? {
            self.all.push(name, value.borrowed());
        }
        Ok(())
    }

    /// The value of a reserved header that takes the place of its column. An integer version has the column's type.
    fn in_place_of_column(&self, name: &str, raw: &str) -> Option<HeaderValue> {
        if !self.unset_columns.iter().flatten().any(|column| *column == name) {
            return None;
        }
        match scalar(raw).ok()?? {
            HeaderValue::Long(version) if name == EVENT_VERSION => {
                Some(i32::try_from(version).map_or_else(|_| HeaderValue::Text(raw.into()), HeaderValue::Int))
            }
            value => Some(value),
        }
    }
}

/// Returns the JSON string if it is a trace context.
fn trace_context(raw: &str) -> Option<String> {
    if raw.len() > SHORT_STRING_BYTES_MAX {
        return None;
    }
    serde_json::from_str(raw).ok().filter(|text: &String| is_trace_context(text))
}

/// Whether `text` has the form of a W3C `traceparent`: a version, a trace id, a parent id and flags in hexadecimal. A later
/// version may append fields.
pub(super) fn is_trace_context(text: &str) -> bool {
    const FIELD_DIGITS: [usize; 4] = [2, 32, 16, 2];
    text.split('-').map(str::len).take(FIELD_DIGITS.len()).eq(FIELD_DIGITS)
        && text.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit())
}

/// Converts a JSON scalar, returning `None` for null. A number that is not a 64-bit integer keeps its text.
fn scalar(raw: &str) -> Result<Option<HeaderValue>, &'static str> {
    match raw.as_bytes().first() {
        Some(b'n') => Ok(None),
        Some(b't') => Ok(Some(HeaderValue::Bool(true))),
        Some(b'f') => Ok(Some(HeaderValue::Bool(false))),
        Some(b'"') => match serde_json::from_str(raw) {
            Ok(text) => Ok(Some(HeaderValue::Text(text))),
            Err(_) => Err("is not valid Unicode"),
        },
        Some(b'{' | b'[') => Err("is nested"),
        _ => Ok(Some(raw.parse().map_or_else(|_| HeaderValue::Text(raw.into()), HeaderValue::Long))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::header_table::read_headers;
    use HeaderValue::{Bool, Long, Text};

    #[test]
    fn row_headers_keep_their_types() {
        let check = |json: &str, expected: Vec<(&str, HeaderValue)>, dropped: &[&str]| {
            let mut headers = Headers::default();
            headers.add_row(json).unwrap();
            let expected: Vec<_> = expected.iter().map(|(name, value)| (*name, value.borrowed())).collect();
            assert_eq!(read_headers(headers.all.as_bytes()).collect::<Vec<_>>(), expected, "{json}");
            assert_eq!(headers.dropped.iter().map(|name| &**name).collect::<Vec<_>>(), dropped, "{json}");
        };
        check("{}", vec![], &[]);
        check(" { } ", vec![], &[]);
        check("null", vec![], &[]);
        check(
            r#"{"a": "x", "b": null, "c": true, "d": false}"#,
            vec![("a", Text("x".into())), ("c", Bool(true)), ("d", Bool(false))],
            &[],
        );
        check(
            r#"{"max": 9223372036854775807, "min": -9223372036854775808, "zero": 0}"#,
            vec![("max", Long(i64::MAX)), ("min", Long(i64::MIN)), ("zero", Long(0))],
            &[],
        );
        check(
            r#"{"big": 9223372036854775808, "e": 1E5, "fine": 1.10, "whole": 1.0}"#,
            vec![
                ("big", Text("9223372036854775808".into())),
                ("e", Text("1E5".into())),
                ("fine", Text("1.10".into())),
                ("whole", Text("1.0".into())),
            ],
            &[],
        );
        check(
            r#"{"": "\u00e9\n\ud83d\ude00", "é": ""}"#,
            vec![("", Text("é\n😀".into())), ("é", Text("".into()))],
            &[],
        );
        check(r#"{"twice": 1, "twice": 2}"#, vec![("twice", Long(2))], &[]);
        check(
            r#"{"aggregate_id": 1, "payload_null": {}, "postrider_position": "0/0/0", "postrider_x": [], "x": 1}"#,
            vec![("x", Long(1))],
            &["aggregate_id", "payload_null", "postrider_position", "postrider_x"],
        );
        check(
            r#"{"Aggregate_id": 1, "cc": 2, "postrider": 3}"#,
            vec![("Aggregate_id", Long(1)), ("cc", Long(2)), ("postrider", Long(3))],
            &[],
        );
        check(
            r#"{"$serde_json::private::RawValue": 1}"#,
            vec![("$serde_json::private::RawValue", Long(1))],
            &[],
        );
    }

    #[test]
    fn lists_and_objects_can_be_left_out() {
        let mut headers = Headers { only_flat: true, ..Headers::default() };
        headers.add_row(r#"{"a": ["x"], "b": {}, "c": "[1]", "CC": []}"#).unwrap();
        assert_eq!(read_headers(headers.all.as_bytes()).collect::<Vec<_>>(), [("c", Text("[1]"))]);
    }

    #[test]
    fn invalid_headers_are_kept_verbatim_for_the_quarantine() {
        let check = |json: &str, all: &[&str], bad: &[(&str, &str)]| {
            let mut headers = Headers::default();
            headers.add_row_leniently(json);
            assert_eq!(
                read_headers(headers.all.as_bytes()).map(|(name, _)| name).collect::<Vec<_>>(),
                all,
                "{json}"
            );
            let found: Vec<_> = headers.bad.iter().map(|(name, raw)| (&**name, &**raw)).collect();
            assert_eq!(found, bad, "{json}");
        };
        check(
            r#"{"a": {"b":  1}, "c": 1, "CC": "x", "d": null, "e": "\ud800", "aggregate_id": []}"#,
            &["c"],
            &[("CC", r#""x""#), ("a", r#"{"b":  1}"#), ("e", r#""\ud800""#)],
        );
        check("[1]", &[], &[("headers", "[1]")]);
        check("null", &[], &[]);
    }

    #[test]
    fn invalid_headers_are_rejected() {
        let check = |json: &str, expected: &str| {
            let refused = Headers::default().add_row(json);
            assert_eq!(refused, Err((Reason::BadHeader, expected.to_owned())), "{json}");
        };
        let no_object = "the row's headers are not a JSON object";
        for json in ["", "nil", "[]", "1", "\"secret\"", "{", "{}{}", r#"{"a":}"#, r#"{"a": 01}"#] {
            check(json, no_object);
        }
        check(r#"{"a": {"secret": 1}}"#, r#"the header "a" is nested"#);
        check(r#"{"a": []}"#, r#"the header "a" is nested"#);
        check(r#"{"a": "\ud800"}"#, r#"the header "a" is not valid Unicode"#);
        check(r#"{"CC": "x"}"#, "the header CC would make the broker route copies of the message");
        check(r#"{"BCC": null}"#, "the header BCC would make the broker route copies of the message");
        let long = format!(r#"{{"{}": 1}}"#, "é".repeat(128));
        check(&long, "a header's name has 256 bytes, the limit is 255");
        let deep = format!(r#"{{"a": {}}}"#, "[".repeat(100_000));
        check(&deep, no_object);
    }
}
