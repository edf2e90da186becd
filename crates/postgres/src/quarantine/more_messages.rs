//! The format of the column `further`: a JSON array of the messages that an event sends to extra routes.
//!
//! [`read()`] restores everything that [`write()`] is given, except the copy of an unmappable outbox row.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use postrider_relay::quarantine::StoredMessage;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::headers;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonMessage<'a> {
    exchange: Option<String>,
    routing_key: Option<String>,
    message_id: Option<String>,
    event_type: Option<String>,
    correlation_id: Option<String>,
    content_type: Option<String>,
    timestamp_s: Option<u64>,
    headers: Box<RawValue>,
    /// The body, if it is valid UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    body: Option<Cow<'a, str>>,
    /// Otherwise the body in hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    body_hex: Option<String>,
}

/// The limit for all bodies of one row, in bytes. JSON escaping can grow them sixfold and a PostgreSQL value
/// is limited to 1 GiB. A row that cannot be stored would block the slot forever.
const BODIES_MAX: usize = 128 << 20;

/// Returns `None` for an empty list. A message that exceeds [`BODIES_MAX`] is stored without its body and
/// cannot be retried.
pub(super) fn write(further: &[StoredMessage]) -> Option<String> {
    if further.is_empty() {
        return None;
    }
    let mut room = BODIES_MAX;
    let messages = further.iter().map(|stored_message| {
        let text = |text: Option<&str>| text.map(str::to_owned);
        let body = stored_message.body.as_deref().filter(|body| body.len() <= room);
        room -= body.map_or(0, <[u8]>::len);
        let (body, body_hex) = match body.map(|body| (body, std::str::from_utf8(body))) {
            None => (None, None),
            Some((_, Ok(text))) => (Some(text.into()), None),
            Some((body, Err(_))) => (None, Some(hex::encode(body))),
        };
        let headers = headers::write(&stored_message.headers, &stored_message.bad_headers, &BTreeMap::new());
        JsonMessage {
            exchange: text(stored_message.exchange.as_deref()),
            routing_key: text(stored_message.routing_key.as_deref()),
            message_id: text(stored_message.message_id.as_deref()),
            event_type: text(stored_message.event_type.as_deref()),
            correlation_id: text(stored_message.correlation_id.as_deref()),
            content_type: text(stored_message.content_type.as_deref()),
            timestamp_s: stored_message.timestamp_s,
            headers: RawValue::from_string(headers).expect("an object is JSON"),
            body,
            body_hex,
        }
    });
    let messages: Vec<_> = messages.collect();
    // Leave room for escapes, because growing the buffer would copy the bodies again.
    let mut json = Vec::with_capacity(2 * (BODIES_MAX - room) + 1024 * messages.len());
    serde_json::to_writer(&mut json, &messages).expect("texts and numbers are JSON");
    Some(String::from_utf8(json).expect("JSON is UTF-8"))
}

/// Parses the column. An error describes an operator's invalid edit without quoting any value.
pub(super) fn read(json: &str) -> Result<Vec<StoredMessage>, String> {
    let wrong = |what: &str| format!("further {what}");
    let messages: Vec<JsonMessage<'_>> =
        serde_json::from_str(json).map_err(|_| wrong("is not a valid list of messages"))?;
    let stored_message = |message: JsonMessage<'_>| {
        let body = message
            .body
            .map(|text| Ok(text.into_owned().into_bytes()))
            .or_else(|| message.body_hex.map(hex::decode));
        let body = body.transpose().map_err(|_| wrong("has a body that is not hexadecimal"))?;
        let (headers, _) = headers::read(message.headers.get())
            .map_err(|fault| wrong(&format!("has a message: {fault}")))?;
        Ok(StoredMessage {
            exchange: message.exchange.map(Into::into),
            routing_key: message.routing_key.map(Into::into),
            message_id: message.message_id.map(Into::into),
            event_type: message.event_type.map(Into::into),
            correlation_id: message.correlation_id.map(Into::into),
            content_type: message.content_type.map(Into::into),
            timestamp_s: message.timestamp_s,
            headers,
            body: body.map(Bytes::from),
            ..StoredMessage::default()
        })
    };
    messages.into_iter().map(stored_message).collect()
}

#[cfg(test)]
mod tests {
    use postrider_relay::HeaderValue;

    use super::*;

    #[test]
    fn messages_round_trip() {
        let stored_message = |body: Option<&'static [u8]>| StoredMessage {
            exchange: Some("copies".into()),
            message_id: Some("E-\0\"1\"".into()),
            timestamp_s: Some(5),
            headers: vec![("x".into(), HeaderValue::Long(7)), ("event_version".into(), HeaderValue::Int(1))],
            body: body.map(Bytes::from_static),
            ..StoredMessage::default()
        };
        let further = [
            stored_message(Some(b"{\"a\": 1}")),
            stored_message(Some(&[0, 255, 16])),
            stored_message(Some(b"")),
            stored_message(None),
        ];
        assert_eq!(read(&write(&further).unwrap()).as_deref(), Ok(&further[..]));
        assert_eq!(write(&[]), None);
    }

    #[test]
    fn oversized_bodies_are_omitted() {
        let stored_message =
            |bytes| StoredMessage { body: Some(vec![b'a'; bytes].into()), ..StoredMessage::default() };
        let stored =
            read(&write(&[stored_message(2), stored_message(BODIES_MAX - 1), stored_message(3)]).unwrap())
                .unwrap();
        let bodies: Vec<_> =
            stored.iter().map(|stored_message| stored_message.body.as_ref().map(Bytes::len)).collect();
        assert_eq!(bodies, [Some(2), None, Some(3)]);
    }

    #[test]
    fn invalid_edits_are_reported_without_their_values() {
        let check = |json: &str, expected: &str| assert_eq!(read(json), Err(expected.to_owned()), "{json}");
        check("{}", "further is not a valid list of messages");
        check(r#"[{"secret": 1}]"#, "further is not a valid list of messages");
        check(r#"[{"headers": {"x": null}}]"#, "further has a message: the header \"x\" is null");
        check(r#"[{"headers": {}, "body_hex": "0g"}]"#, "further has a body that is not hexadecimal");
    }
}
