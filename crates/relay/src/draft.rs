//! What the quarantine keeps of an event: its message, or of a row that is none what can be made of it.
//!
//! Nothing of a row is lost in it, whatever its size: what a message could not carry stands beside the rest.

use std::sync::Arc;

use bytes::Bytes;

use crate::body::{Body, fits};
use crate::header_value::HeaderValue;
use crate::limits::SHORT_STRING_BYTES_MAX;
use crate::lsn::Position;
use crate::message::{Message, Parts};
use crate::reason::Reason;
use crate::reason::Refusal;
use crate::table::Table;

/// A message of which parts may be missing: what the table holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredMessage {
    /// The exchange; the empty one is the default exchange.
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
    /// Every header but `postrider_position`.
    pub headers: Vec<(Arc<str>, HeaderValue)>,
    /// Those of the row's own headers that cannot be carried, each as Postgres printed it: while there are any,
    /// the message is not complete.
    pub bad_headers: Vec<(Box<str>, Box<str>)>,
    /// The body; `None` where the row had no readable payload.
    pub body: Option<Bytes>,
    /// Of a row that could not be mapped: its columns but the payload as Postgres printed them, a JSON object
    /// of strings and nulls.
    pub row: Option<Box<str>>,
    /// What the event's further routes send after it, in order.
    pub further: Vec<StoredMessage>,
}

impl From<&Message> for StoredMessage {
    fn from(message: &Message) -> StoredMessage {
        StoredMessage {
            exchange: Some(Arc::clone(&message.exchange)),
            routing_key: Some(message.routing_key().into()),
            message_id: Some(message.message_id().into()),
            event_type: Some(message.event_type().into()),
            correlation_id: message.correlation_id().map(Box::from),
            content_type: Some(message.content_type().into()),
            timestamp_s: message.timestamp_s,
            headers: owned(message.headers()),
            bad_headers: Vec::new(),
            body: Some(message.to_body()),
            row: None,
            further: Vec::new(),
        }
    }
}

/// The headers of a table, to be kept one by one.
pub(crate) fn owned<'a>(
    headers: impl Iterator<Item = (&'a str, HeaderValue<&'a str>)>,
) -> Vec<(Arc<str>, HeaderValue)> {
    headers.map(|(name, value)| (name.into(), value.owned())).collect()
}

impl StoredMessage {
    /// The message, if nothing that it needs is missing and AMQP can carry it (the header table is measured
    /// when the broker has told its `frame_max`); else why not.
    pub fn complete(self, position: Position, message_bytes_max: usize) -> Result<Message, Refusal> {
        fn needed<T>(what: &str, part: Option<T>) -> Result<T, Refusal> {
            part.ok_or_else(|| {
                (
                    Reason::NullColumn,
                    format!(
                        "the quarantined message has no {what}: discard it and replay the event, if its row \
                         is still in the outbox"
                    ),
                )
            })
        }
        let body = needed("body", self.body)?;
        fits(body.len(), message_bytes_max)?;
        if let Some((name, _)) = self.bad_headers.first() {
            return Err((Reason::BadHeader, format!("the header {name:?} cannot be carried")));
        }
        let mut headers = Table::default();
        for (name, value) in &self.headers {
            if name.len() > SHORT_STRING_BYTES_MAX {
                return Err((Reason::BadHeader, format!("a header's name has {} bytes", name.len())));
            }
            headers.push(name, value.borrowed());
        }
        let parts = Parts {
            position,
            exchange: needed("exchange", self.exchange)?,
            routing_key: needed("routing key", self.routing_key.as_deref())?,
            message_id: needed("message id", self.message_id.as_deref())?,
            event_type: needed("type", self.event_type.as_deref())?,
            correlation_id: self.correlation_id.as_deref(),
            content_type: needed("content type", self.content_type.as_deref())?,
            timestamp_s: self.timestamp_s,
            headers: headers.as_bytes(),
            body: Body::Whole(body),
        };
        Message::new(parts, &mut Vec::new())
    }

    /// About what the draft holds in memory, in bytes.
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
        size_of::<Self>() + texts + bad + headers.sum::<usize>() + body + further
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::Lsn;

    #[test]
    fn what_amqp_cannot_carry_is_no_message() {
        let text = || Some("x".into());
        let whole = StoredMessage {
            exchange: Some("x".into()),
            routing_key: text(),
            message_id: text(),
            event_type: text(),
            content_type: Some("x".into()),
            body: Some(Bytes::new()),
            ..StoredMessage::default()
        };
        let position = Position { commit_lsn: Lsn(1), index: 0 };
        let check = |draft: StoredMessage, expected: Result<(), (Reason, &str)>| {
            let made = draft.complete(position, 4);
            assert_eq!(made.as_ref().map(drop).map_err(|(reason, detail)| (*reason, &**detail)), expected);
        };
        check(whole.clone(), Ok(()));
        let long = || Some("k".repeat(256).into());
        let short_string = |detail| Err((Reason::ShortString, detail));
        check(
            StoredMessage { routing_key: long(), ..whole.clone() },
            short_string("the routing key has 256 bytes, at most 255 can be carried"),
        );
        check(
            StoredMessage { correlation_id: long(), ..whole.clone() },
            short_string("the correlation id has 256 bytes, at most 255 can be carried"),
        );
        let header = (Arc::from("h".repeat(256)), HeaderValue::Bool(true));
        let refused = Err((Reason::BadHeader, "a header's name has 256 bytes"));
        check(StoredMessage { headers: vec![header], ..whole.clone() }, refused);
        let refused = Err((
            Reason::NullColumn,
            "the quarantined message has no type: discard it and replay the event, if its row is still in the outbox",
        ));
        check(StoredMessage { event_type: None, ..whole.clone() }, refused);
        let refused = Err((
            Reason::NullColumn,
            "the quarantined message has no body: discard it and replay the event, if its row is still in the outbox",
        ));
        check(StoredMessage { body: None, ..whole.clone() }, refused);
        let refused = Err((Reason::MessageTooLarge, "the body has 5 bytes, at most 4 can be carried"));
        check(StoredMessage { body: Some(Bytes::from_static(b"12345")), ..whole }, refused);
    }
}
