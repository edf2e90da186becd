//! What an event's further routes send after a quarantined message, as a JSON array of messages in their order.
//!
//! Invariant: what [`write()`] makes, [`read()`] reads as it was, but for the rows of what could not be mapped.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use bytes::Bytes;
use postrider_relay::quarantine::StoredMessage;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::headers;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Following {
    exchange: Option<String>,
    routing_key: Option<String>,
    message_id: Option<String>,
    event_type: Option<String>,
    correlation_id: Option<String>,
    content_type: Option<String>,
    timestamp_s: Option<u64>,
    headers: Box<RawValue>,
    /// A body that is text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    body: Option<String>,
    /// Any other, in hexadecimal digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    body_hex: Option<String>,
}

/// All bodies of a row together, in bytes. JSON may need six for one, and a value of Postgres has at most 1 GiB: a row that
/// could never be stored would hold the slot for ever.
const BODIES_MAX: usize = 128 << 20;

/// `None` where nothing follows. What is beyond [`BODIES_MAX`] has no body, and is not sent from the table.
pub(super) fn write(further: &[StoredMessage]) -> Option<String> {
    if further.is_empty() {
        return None;
    }
    let mut room = BODIES_MAX;
    let messages = further.iter().map(|draft| {
        let text = |text: Option<&str>| text.map(str::to_owned);
        let body = draft.body.as_deref().filter(|body| body.len() <= room);
        room -= body.map_or(0, <[u8]>::len);
        let (body, body_hex) = match body.map(|body| (body, std::str::from_utf8(body))) {
            None => (None, None),
            Some((_, Ok(text))) => (Some(text.to_owned()), None),
            Some((body, Err(_))) => (None, Some(hex(body))),
        };
        let headers =
            RawValue::from_string(headers::write(&draft.headers, &draft.bad_headers, &BTreeMap::new()));
        Following {
            exchange: text(draft.exchange.as_deref()),
            routing_key: text(draft.routing_key.as_deref()),
            message_id: text(draft.message_id.as_deref()),
            event_type: text(draft.event_type.as_deref()),
            correlation_id: text(draft.correlation_id.as_deref()),
            content_type: text(draft.content_type.as_deref()),
            timestamp_s: draft.timestamp_s,
            headers: headers.expect("an object is JSON"),
            body,
            body_hex,
        }
    });
    let messages: Vec<_> = messages.collect();
    Some(serde_json::to_string(&messages).expect("texts and numbers are JSON"))
}

/// An error says what an edit has made that is no list of messages, and shows no value.
pub(super) fn read(json: &str) -> Result<Vec<StoredMessage>, String> {
    let wrong = |what: &str| format!("further {what}");
    let messages: Vec<Following> =
        serde_json::from_str(json).map_err(|_| wrong("is no list of messages as it was"))?;
    let draft = |message: Following| {
        let body = match (message.body, message.body_hex) {
            (Some(text), _) => Some(Bytes::from(text)),
            (None, Some(digits)) => Some(bytes(&digits).ok_or_else(|| wrong("has a body that is no hex"))?),
            (None, None) => None,
        };
        Ok(StoredMessage {
            exchange: message.exchange.map(Into::into),
            routing_key: message.routing_key.map(Into::into),
            message_id: message.message_id.map(Into::into),
            event_type: message.event_type.map(Into::into),
            correlation_id: message.correlation_id.map(Into::into),
            content_type: message.content_type.map(Into::into),
            timestamp_s: message.timestamp_s,
            headers: headers::read(message.headers.get())
                .map_err(|fault| wrong(&format!("has a message: {fault}")))?
                .0,
            body,
            ..StoredMessage::default()
        })
    };
    messages.into_iter().map(draft).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::with_capacity(2 * bytes.len()), |mut digits, byte| {
        write!(digits, "{byte:02x}").expect("text takes text");
        digits
    })
}

fn bytes(digits: &str) -> Option<Bytes> {
    let (pairs, odd) = digits.as_bytes().as_chunks::<2>();
    let byte = |pair: &[u8; 2]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
    if odd.is_empty() { pairs.iter().map(byte).collect() } else { None }
}

#[cfg(test)]
mod tests {
    use postrider_relay::HeaderValue;

    use super::*;

    #[test]
    fn what_follows_reads_back() {
        let draft = |body: Option<&'static [u8]>| Draft {
            exchange: Some("copies".into()),
            message_id: Some("E-\0\"1\"".into()),
            timestamp_s: Some(5),
            headers: vec![("x".into(), HeaderValue::Long(7)), ("event_version".into(), HeaderValue::Int(1))],
            body: body.map(Bytes::from_static),
            ..Draft::default()
        };
        let further = [draft(Some(b"{\"a\": 1}")), draft(Some(&[0, 255, 16])), draft(Some(b"")), draft(None)];
        assert_eq!(read(&write(&further).unwrap()).as_deref(), Ok(&further[..]));
        assert_eq!(write(&[]), None);
    }

    #[test]
    fn what_no_value_could_hold_is_left_out() {
        let draft = |bytes| Draft { body: Some(vec![b'a'; bytes].into()), ..Draft::default() };
        let stored = read(&write(&[draft(2), draft(BODIES_MAX - 1), draft(3)]).unwrap()).unwrap();
        let bodies: Vec<_> = stored.iter().map(|draft| draft.body.as_ref().map(Bytes::len)).collect();
        assert_eq!(bodies, [Some(2), None, Some(3)]);
    }

    #[test]
    fn what_an_edit_has_spoiled_is_said_and_not_shown() {
        let check = |json: &str, expected: &str| assert_eq!(read(json), Err(expected.to_owned()), "{json}");
        check("{}", "further is no list of messages as it was");
        check(r#"[{"secret": 1}]"#, "further is no list of messages as it was");
        check(r#"[{"headers": {"x": null}}]"#, "further has a message: the header \"x\" is null");
        check(r#"[{"headers": {}, "body_hex": "0g"}]"#, "further has a body that is no hex");
    }
}
