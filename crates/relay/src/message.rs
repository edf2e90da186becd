//! The AMQP message, its parts and limits, and the form in which the quarantine stores it.

mod aggregate_key;
mod body;
mod header_frame;
mod header_table;
mod header_value;
mod headers;
mod json;
mod limits;
mod reason;
mod stored;
mod topic;

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::pgoutput::Position;

pub use aggregate_key::{AggregateHash, AggregateKey, AggregateKeyError};
pub(crate) use body::{Body, check_body_size};
pub(crate) use header_table::{HeaderTable, read_headers};
pub use header_value::HeaderValue;
pub use headers::is_own_header;
pub(crate) use headers::{
    AGGREGATE_ID, AGGREGATE_SEQ, AGGREGATE_TYPE, CAUSATION_ID, EVENT_VERSION, Headers, OCCURRED_AT,
    PAYLOAD_NULL, REPLAY, TRACEPARENT,
};
pub(crate) use json::{find_member, for_each_member};
pub use limits::APP_ID;
pub(crate) use limits::{SHORT_STRING_BYTES_MAX, check_header_size, short_string};
pub use reason::Reason;
pub(crate) use reason::{FirstError, MappingError};
pub use stored::{
    CONTENT_ENCODING, OversizedRow, OversizedTarget, OversizedText, OversizedValue, REPLY_TO, StoredMessage,
};
pub(crate) use stored::{ReservedEntries, owned_headers};
pub use topic::{has_literal_wildcard, matches_topic};

/// A message that is ready to publish. The publisher adds `delivery_mode`, `mandatory` and `app_id`.
///
/// Its short strings are known to fit in 255 bytes. They share one block with the header table and a small
/// body, so that building a message takes one allocation and cloning it takes none.
#[derive(Clone, PartialEq, Eq)]
pub struct Message {
    /// The event's position, which is sent as the header `postrider_position`.
    pub position: Position,
    /// The exchange to publish to.
    pub exchange: Arc<str>,
    /// The property `timestamp`, whole seconds since the Unix epoch.
    pub timestamp_s: Option<u64>,
    /// The property `priority`.
    pub priority: Option<u8>,
    /// The property `expiration`: how long the message may wait in a queue.
    pub expiration_ms: Option<u32>,
    block: Arc<[u8]>,
    /// Where each [`Part`] ends in the block; the body is the rest.
    ends: [u32; PARTS],
    has_correlation_id: bool,
    /// A body that is too large to be copied into the block.
    large_body: Option<Bytes>,
}

/// The parts of a message's block.
#[derive(Clone, Copy)]
enum Part {
    RoutingKey,
    MessageId,
    EventType,
    CorrelationId,
    ContentType,
    ContentEncoding,
    ReplyTo,
    OutboxId,
    Traceparent,
    Headers,
}

const PARTS: usize = Part::Headers as usize + 1;

/// The input of [`Message::new`].
#[derive(Default)]
pub(crate) struct Parts<'a> {
    pub(crate) position: Position,
    pub(crate) exchange: Arc<str>,
    pub(crate) routing_key: &'a str,
    pub(crate) message_id: &'a str,
    /// See [`Message::outbox_id`].
    pub(crate) outbox_id: Option<&'a str>,
    /// See [`Message::kept_traceparent`].
    pub(crate) traceparent: Option<&'a str>,
    pub(crate) event_type: &'a str,
    pub(crate) correlation_id: Option<&'a str>,
    pub(crate) content_type: &'a str,
    pub(crate) content_encoding: Option<&'a str>,
    pub(crate) reply_to: Option<&'a str>,
    pub(crate) timestamp_s: Option<u64>,
    pub(crate) priority: Option<u8>,
    pub(crate) expiration_ms: Option<u32>,
    pub(crate) headers: &'a [u8],
    pub(crate) body: Body<'a>,
}

/// A larger body gets its own allocation.
const INLINE_BODY_MAX: usize = 16 << 10;

impl Message {
    /// Checks the lengths of the parts and builds the message. `block` is a reusable buffer.
    pub(crate) fn new(parts: Parts<'_>, block: &mut Vec<u8>) -> Result<Message, MappingError> {
        short_string("exchange", &parts.exchange)?;
        let texts = [
            short_string("routing key", parts.routing_key)?,
            short_string("message id", parts.message_id)?,
            short_string("type", parts.event_type)?,
            short_string("correlation id", parts.correlation_id.unwrap_or_default())?,
            short_string("content type", parts.content_type)?,
            short_string("property content_encoding", parts.content_encoding.unwrap_or_default())?,
            short_string("property reply_to", parts.reply_to.unwrap_or_default())?,
            parts.outbox_id.unwrap_or_default(),
            parts.traceparent.unwrap_or_default(),
        ];
        block.clear();
        let mut ends = [0; PARTS];
        for (part, end) in texts.map(str::as_bytes).into_iter().chain([parts.headers]).zip(&mut ends) {
            block.extend_from_slice(part);
            *end = u32::try_from(block.len()).expect("a row is at most 1 GiB");
        }
        let large_body = if parts.body.len() > INLINE_BODY_MAX {
            Some(parts.body.into_bytes())
        } else {
            block.extend_from_slice(&parts.body);
            None
        };
        Ok(Message {
            position: parts.position,
            exchange: parts.exchange,
            timestamp_s: parts.timestamp_s,
            priority: parts.priority,
            expiration_ms: parts.expiration_ms,
            block: Arc::from(&block[..]),
            ends,
            has_correlation_id: parts.correlation_id.is_some(),
            large_body,
        })
    }

    /// Copies the message with a different route and different headers.
    pub(crate) fn with(
        &self,
        exchange: Arc<str>,
        routing_key: &str,
        headers: &[u8],
    ) -> Result<Message, MappingError> {
        let parts = Parts {
            position: self.position,
            exchange,
            routing_key,
            message_id: self.message_id(),
            outbox_id: self.outbox_id(),
            traceparent: self.kept_traceparent(),
            event_type: self.event_type(),
            correlation_id: self.correlation_id(),
            content_type: self.content_type(),
            content_encoding: self.content_encoding(),
            reply_to: self.reply_to(),
            timestamp_s: self.timestamp_s,
            priority: self.priority,
            expiration_ms: self.expiration_ms,
            headers,
            body: self.large_body.clone().map_or(Body::Borrowed(self.body()), Body::Owned),
        };
        Message::new(parts, &mut Vec::new())
    }

    /// Copies the message without its [kept trace context](Self::kept_traceparent), if its headers then fit into `frame_max`.
    ///
    /// Only exact copies of that value are removed, in up to three steps: first `traceparent`, then the attributes of
    /// `CloudEvents`, and then those with any name, which a preset or the application has added.
    pub(crate) fn fitted_without_trace(&self, frame_max: usize) -> Option<Message> {
        let trace =
            HeaderValue::Text(self.kept_traceparent().filter(|text| headers::is_trace_context(text))?);
        let selections: [fn(&str) -> bool; 3] =
            [|name| name == TRACEPARENT, |name| name.ends_with(TRACEPARENT), |_| true];
        selections.into_iter().find_map(|is_selected| {
            let mut others = HeaderTable::default();
            for (name, value) in self.headers() {
                if value != trace || !is_selected(name) {
                    others.push(name, value);
                }
            }
            let message =
                self.with(Arc::clone(&self.exchange), self.routing_key(), others.as_bytes()).ok()?;
            (message.header_frame_bytes() <= frame_max).then_some(message)
        })
    }

    /// The exchange and routing key, quoted for an error text.
    pub(crate) fn describe_route(&self) -> String {
        format!("exchange {:?}, routing key {:?}", self.exchange, self.routing_key())
    }

    /// The routing key.
    pub fn routing_key(&self) -> &str {
        self.text(Part::RoutingKey)
    }

    /// The property `message_id`.
    pub fn message_id(&self) -> &str {
        self.text(Part::MessageId)
    }

    /// The id of the outbox row, if a template has made `message_id` differ from it. It is not published.
    pub(crate) fn outbox_id(&self) -> Option<&str> {
        self.text_if_any(Part::OutboxId)
    }

    /// The row's trace context, if the message may lack a header for it. That is the case if it comes from the row's own
    /// headers, or if traces are exported and the message format has no standard headers.
    pub(crate) fn kept_traceparent(&self) -> Option<&str> {
        self.text_if_any(Part::Traceparent)
    }

    /// The property `type`.
    pub fn event_type(&self) -> &str {
        self.text(Part::EventType)
    }

    /// The property `correlation_id`.
    pub fn correlation_id(&self) -> Option<&str> {
        self.has_correlation_id.then(|| self.text(Part::CorrelationId))
    }

    /// The property `content_type`.
    pub fn content_type(&self) -> &str {
        self.text(Part::ContentType)
    }

    /// The property `content_encoding`. It is never empty.
    pub fn content_encoding(&self) -> Option<&str> {
        self.text_if_any(Part::ContentEncoding)
    }

    /// The property `reply_to`. It is never empty.
    pub fn reply_to(&self) -> Option<&str> {
        self.text_if_any(Part::ReplyTo)
    }

    /// All headers except `postrider_position`. Names are unique and at most 255 bytes long.
    pub fn headers(&self) -> impl Iterator<Item = (&str, HeaderValue<&str>)> {
        header_table::read_headers(self.header_table())
    }

    /// The headers in AMQP wire format, without the table's length prefix.
    pub fn header_table(&self) -> &[u8] {
        self.part(Part::Headers)
    }

    /// The body.
    pub fn body(&self) -> &[u8] {
        self.large_body
            .as_deref()
            .unwrap_or_else(|| &self.block[self.ends[Part::Headers as usize] as usize..])
    }

    /// The body as an owned buffer. A large body is shared, not copied.
    pub(crate) fn to_body(&self) -> Bytes {
        self.large_body.clone().unwrap_or_else(|| Bytes::copy_from_slice(self.body()))
    }

    /// The approximate heap usage in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        const ALLOCATION: usize = 32;
        self.block.len() + ALLOCATION + self.large_body.as_ref().map_or(0, |body| body.len() + ALLOCATION)
    }

    fn part(&self, part: Part) -> &[u8] {
        let number = part as usize;
        let begin = number.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.block[begin as usize..self.ends[number] as usize]
    }

    fn text(&self, part: Part) -> &str {
        std::str::from_utf8(self.part(part)).expect("the bytes were copied from a str")
    }

    fn text_if_any(&self, part: Part) -> Option<&str> {
        (!self.part(part).is_empty()).then(|| self.text(part))
    }
}

/// Omits the body and the headers, which may be sensitive.
impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Message")
            .field("position", &self.position)
            .field("exchange", &self.exchange)
            .field("routing_key", &self.routing_key())
            .field("message_id", &self.message_id())
            .field("event_type", &self.event_type())
            .finish_non_exhaustive()
    }
}
