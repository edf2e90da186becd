//! The form in which the quarantine stores a message. It may be incomplete or exceed AMQP's limits, so that
//! an unmappable row can be kept in full and repaired.

use std::sync::Arc;

use bytes::Bytes;

use super::body::{Body, check_body_size};
use super::header_table::HeaderTable;
use super::header_value::HeaderValue;
use super::limits::SHORT_STRING_BYTES_MAX;
use super::reason::{MappingError, Reason};
use crate::message::{Message, Parts};
use crate::pgoutput::{Position, ValuePlace};

// Reserved entries of `StoredMessage::headers`, which are stored but not published as headers.
const OUTBOX_ID: &str = "postrider_outbox_id";
const TRACEPARENT: &str = "postrider_traceparent";
const PRIORITY: &str = "postrider_priority";
const EXPIRATION: &str = "postrider_expiration";
/// The reserved entry for the property `reply_to`, in [`StoredMessage::headers`] and [`crate::Shape::headers`].
pub const REPLY_TO: &str = "postrider_reply_to";
/// Like [`REPLY_TO`], for the property `content_encoding`.
pub const CONTENT_ENCODING: &str = "postrider_content_encoding";

/// A message whose parts may be missing or invalid.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredMessage {
    /// The exchange. An empty name means the default exchange.
    pub exchange: Option<Arc<str>>,
    /// The routing key.
    pub routing_key: Option<Box<str>>,
    /// The property `message_id`.
    pub message_id: Option<Box<str>>,
    /// The property `type`.
    pub event_type: Option<Box<str>>,
    /// The property `correlation_id`.
    pub correlation_id: Option<Box<str>>,
    /// The property `content_type`.
    pub content_type: Option<Arc<str>>,
    /// The property `timestamp`, whole seconds since the Unix epoch.
    pub timestamp_s: Option<u64>,
    /// All headers except `postrider_position`, and reserved entries for values that have no field here.
    pub headers: Vec<(Arc<str>, HeaderValue)>,
    /// Row headers that AMQP cannot represent, with their JSON text. The message cannot be sent until this is
    /// empty.
    pub bad_headers: Vec<(Box<str>, Box<str>)>,
    /// The body, or `None` if the row had no readable payload.
    pub body: Option<Bytes>,
    /// For an unmappable row, all mapped columns except the payload, as a JSON object of strings and nulls.
    pub row: Option<Box<str>>,
    /// The event's remaining messages for extra routes, in order.
    pub further: Vec<StoredMessage>,
    /// The values that the database has to add when it stores the message.
    pub oversized: Option<Box<OversizedRow>>,
}

/// The values of an outbox row that are too large for the relay to build a message from them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OversizedRow {
    /// The schema and the name of the outbox table.
    pub table: (Box<str>, Box<str>),
    /// The row's id, if it has a readable one.
    pub id: Option<Box<str>>,
    /// The values.
    pub values: Vec<OversizedValue>,
}

/// One value of an [`OversizedRow`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OversizedValue {
    /// The name of its column.
    pub column: Box<str>,
    /// The length of its text.
    pub bytes: usize,
    /// Where its text is.
    pub text: OversizedText,
    /// Where it is stored.
    pub target: OversizedTarget,
}

/// Where the text of an [`OversizedValue`] is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OversizedText {
    /// The relay has read it.
    Held(Bytes),
    /// The source has left out the column with this index.
    Omitted(usize, ValuePlace),
}

/// What an [`OversizedValue`] becomes in the quarantine row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OversizedTarget {
    /// [`StoredMessage::body`].
    Body,
    /// The same, for a `bytea` value, whose text is hexadecimal.
    BinaryBody,
    /// A member of [`StoredMessage::row`].
    Row,
}

impl From<&Message> for StoredMessage {
    fn from(message: &Message) -> StoredMessage {
        let mut headers = owned_headers(message.headers());
        let reserved = ReservedEntries {
            outbox_id: message.outbox_id(),
            traceparent: message.kept_traceparent(),
            priority: message.priority,
            expiration_ms: message.expiration_ms,
            reply_to: message.reply_to(),
            content_encoding: message.content_encoding(),
        };
        headers.extend(reserved.encode());
        StoredMessage {
            exchange: Some(Arc::clone(&message.exchange)),
            routing_key: Some(message.routing_key().into()),
            message_id: Some(message.message_id().into()),
            event_type: Some(message.event_type().into()),
            correlation_id: message.correlation_id().map(Box::from),
            content_type: Some(message.content_type().into()),
            timestamp_s: message.timestamp_s,
            headers,
            bad_headers: Vec::new(),
            body: Some(message.to_body()),
            row: None,
            further: Vec::new(),
            oversized: None,
        }
    }
}

/// The values that [`StoredMessage`] has no field for.
pub(crate) struct ReservedEntries<'a> {
    pub(crate) outbox_id: Option<&'a str>,
    pub(crate) traceparent: Option<&'a str>,
    pub(crate) priority: Option<u8>,
    pub(crate) expiration_ms: Option<u32>,
    pub(crate) reply_to: Option<&'a str>,
    pub(crate) content_encoding: Option<&'a str>,
}

impl ReservedEntries<'_> {
    /// Returns an entry of [`StoredMessage::headers`] for each value that is set.
    pub(crate) fn encode(&self) -> Vec<(Arc<str>, HeaderValue)> {
        let entries = [
            self.outbox_id.map(|id| (OUTBOX_ID, HeaderValue::Text(id))),
            self.traceparent.map(|text| (TRACEPARENT, HeaderValue::Text(text))),
            self.priority.map(|priority| (PRIORITY, HeaderValue::Long(priority.into()))),
            self.expiration_ms.map(|ms| (EXPIRATION, HeaderValue::Long(ms.into()))),
            self.reply_to.map(|text| (REPLY_TO, HeaderValue::Text(text))),
            self.content_encoding.map(|text| (CONTENT_ENCODING, HeaderValue::Text(text))),
        ];
        owned_headers(entries.into_iter().flatten())
    }
}

/// Reads the reserved entry of a text property, which an operator may have edited.
fn text_property<'a>(
    headers: &'a [(Arc<str>, HeaderValue)],
    entry: &str,
) -> Result<Option<&'a str>, MappingError> {
    match headers.iter().find(|(name, _)| &**name == entry) {
        None => Ok(None),
        Some((_, HeaderValue::Text(text))) => Ok(Some(text)),
        Some(_) => Err((Reason::BadHeader, format!("{entry} is not a string"))),
    }
}

fn text_entry<'a>(headers: &'a [(Arc<str>, HeaderValue)], entry: &str) -> Option<&'a str> {
    headers.iter().find_map(|header| match header {
        (name, HeaderValue::Text(text)) if &**name == entry => Some(&**text),
        _ => None,
    })
}

/// Copies headers out of an encoded table.
pub(crate) fn owned_headers<'a>(
    headers: impl Iterator<Item = (&'a str, HeaderValue<&'a str>)>,
) -> Vec<(Arc<str>, HeaderValue)> {
    headers.map(|(name, value)| (name.into(), value.owned())).collect()
}

impl StoredMessage {
    /// Whether this entry of [`Self::headers`] is data about the message instead of a header to publish.
    pub fn is_reserved_entry(name: &str) -> bool {
        [OUTBOX_ID, TRACEPARENT, PRIORITY, EXPIRATION, REPLY_TO, CONTENT_ENCODING].contains(&name)
    }

    /// Reads a numeric reserved entry, which an operator may have edited.
    fn number<T: TryFrom<i64>>(&self, entry: &str) -> Result<Option<T>, MappingError> {
        let invalid = || (Reason::BadHeader, format!("{entry} is not an integer in its range"));
        match self.headers.iter().find(|(name, _)| &**name == entry) {
            None => Ok(None),
            Some((_, HeaderValue::Long(number))) => T::try_from(*number).map(Some).map_err(|_| invalid()),
            Some(_) => Err(invalid()),
        }
    }

    /// The id of the outbox row, which differs from `message_id` if that comes from a template.
    pub fn outbox_id(&self) -> Option<&str> {
        text_entry(&self.headers, OUTBOX_ID).or(self.message_id.as_deref())
    }

    /// Validates the parts and builds the message. The size of the header frame is checked later, against the
    /// connection's `frame_max`.
    pub fn complete(self, position: Position, message_bytes_max: usize) -> Result<Message, MappingError> {
        fn required<T>(what: &str, part: Option<T>) -> Result<T, MappingError> {
            let hint = "discard it and replay the event, if its row is still in the outbox";
            part.ok_or_else(|| (Reason::NullColumn, format!("the quarantined message has no {what}: {hint}")))
        }
        let (priority, expiration_ms) = (self.number(PRIORITY)?, self.number(EXPIRATION)?);
        let body = required("body", self.body)?;
        check_body_size(body.len(), message_bytes_max)?;
        if let Some((name, _)) = self.bad_headers.first() {
            return Err((Reason::BadHeader, format!("the header {name:?} cannot be represented in AMQP")));
        }
        let mut headers = HeaderTable::default();
        for (name, value) in &self.headers {
            if name.len() > SHORT_STRING_BYTES_MAX {
                return Err((Reason::BadHeader, format!("a header's name has {} bytes", name.len())));
            }
            if !Self::is_reserved_entry(name) {
                headers.push(name, value.borrowed());
            }
        }
        let parts = Parts {
            position,
            exchange: required("exchange", self.exchange)?,
            routing_key: required("routing key", self.routing_key.as_deref())?,
            message_id: required("message id", self.message_id.as_deref())?,
            outbox_id: None,
            traceparent: text_entry(&self.headers, TRACEPARENT),
            event_type: required("type", self.event_type.as_deref())?,
            correlation_id: self.correlation_id.as_deref(),
            content_type: required("content type", self.content_type.as_deref())?,
            content_encoding: text_property(&self.headers, CONTENT_ENCODING)?,
            reply_to: text_property(&self.headers, REPLY_TO)?,
            timestamp_s: self.timestamp_s,
            priority,
            expiration_ms,
            headers: headers.as_bytes(),
            body: Body::Owned(body),
        };
        Message::new(parts, &mut Vec::new())
    }

    /// The approximate memory usage in bytes.
    pub fn memory_bytes(&self) -> usize {
        let texts = [&self.routing_key, &self.message_id, &self.event_type, &self.correlation_id, &self.row];
        let texts = texts.into_iter().flatten().map(|text| text.len() + 16).sum::<usize>();
        let headers = self.headers.iter().map(|(_, value)| match value {
            HeaderValue::Text(text) => 64 + text.len(),
            HeaderValue::Bool(_) | HeaderValue::Int(_) | HeaderValue::Long(_) | HeaderValue::Timestamp(_) => {
                64
            }
        });
        let bad = self.bad_headers.iter().map(|(name, raw)| 32 + name.len() + raw.len()).sum::<usize>();
        let further = self.further.iter().map(StoredMessage::memory_bytes).sum::<usize>();
        let body = self.body.as_ref().map_or(0, Bytes::len);
        let oversized = self.oversized.iter().flat_map(|row| &row.values).map(|value| match &value.text {
            OversizedText::Held(text) => text.len(),
            OversizedText::Omitted(..) => size_of::<OversizedValue>(),
        });
        size_of::<Self>() + texts + bad + headers.chain(oversized).sum::<usize>() + body + further
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pgoutput::Lsn;

    #[test]
    fn missing_or_oversized_parts_are_rejected() {
        let text = || Some("x".into());
        let valid = StoredMessage {
            exchange: Some("x".into()),
            routing_key: text(),
            message_id: text(),
            event_type: text(),
            content_type: Some("x".into()),
            body: Some(Bytes::new()),
            ..StoredMessage::default()
        };
        let position = Position { commit_lsn: Lsn(1), index: 0 };
        let check = |stored: StoredMessage, expected: Result<(), (Reason, &str)>| {
            let result = stored.complete(position, 4);
            assert_eq!(result.as_ref().map(drop).map_err(|(reason, detail)| (*reason, &**detail)), expected);
        };
        check(valid.clone(), Ok(()));
        let long = || Some("k".repeat(256).into());
        let short_string = |detail| Err((Reason::ShortString, detail));
        check(
            StoredMessage { routing_key: long(), ..valid.clone() },
            short_string("the routing key has 256 bytes, the limit is 255"),
        );
        check(
            StoredMessage { correlation_id: long(), ..valid.clone() },
            short_string("the correlation id has 256 bytes, the limit is 255"),
        );
        let edited = (Arc::from(REPLY_TO), HeaderValue::Long(7));
        let refused = Err((Reason::BadHeader, "postrider_reply_to is not a string"));
        check(StoredMessage { headers: vec![edited], ..valid.clone() }, refused);
        let header = (Arc::from("h".repeat(256)), HeaderValue::Bool(true));
        let refused = Err((Reason::BadHeader, "a header's name has 256 bytes"));
        check(StoredMessage { headers: vec![header], ..valid.clone() }, refused);
        let refused = Err((
            Reason::NullColumn,
            "the quarantined message has no type: discard it and replay the event, if its row is still in the outbox",
        ));
        check(StoredMessage { event_type: None, ..valid.clone() }, refused);
        let refused = Err((
            Reason::NullColumn,
            "the quarantined message has no body: discard it and replay the event, if its row is still in the outbox",
        ));
        check(StoredMessage { body: None, ..valid.clone() }, refused);
        let refused = Err((Reason::MessageTooLarge, "the body has 5 bytes, the limit is 4"));
        check(StoredMessage { body: Some(Bytes::from_static(b"12345")), ..valid }, refused);
    }
}
