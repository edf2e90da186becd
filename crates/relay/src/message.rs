//! What is handed to the broker: complete messages in windows, and the answer that comes back.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::body::Body;
use crate::header_value::HeaderValue;
use crate::limits::fitting;
use crate::lsn::Position;
use crate::reason::Refusal;
use crate::table;

/// One complete message, ready to publish; `delivery_mode` 2, `mandatory` and `app_id` are constants
/// of the publisher.
///
/// AMQP can carry it: nobody makes one whose short strings are over 255 bytes. Its texts, its header table and a small
/// body lie one behind the other in one block, so that an event costs one allocation.
#[derive(Clone, PartialEq, Eq)]
pub struct Message {
    /// Where the event stands in the log: the header `postrider_position`, unique to the event.
    pub position: Position,
    /// The exchange to publish to.
    pub exchange: Arc<str>,
    /// The property `timestamp`, whole seconds since the Unix epoch.
    pub timestamp_s: Option<u64>,
    block: Arc<[u8]>,
    /// Where each [`Part`] ends in the block; the body is the rest.
    ends: [u32; 6],
    has_correlation_id: bool,
    /// The body, if it has a block of its own.
    apart: Option<Bytes>,
}

/// The parts of a message's block.
#[derive(Clone, Copy)]
enum Part {
    RoutingKey,
    MessageId,
    EventType,
    CorrelationId,
    ContentType,
    Headers,
}

/// What a message is made of.
pub(crate) struct Parts<'a> {
    pub(crate) position: Position,
    pub(crate) exchange: Arc<str>,
    pub(crate) routing_key: &'a str,
    pub(crate) message_id: &'a str,
    pub(crate) event_type: &'a str,
    pub(crate) correlation_id: Option<&'a str>,
    pub(crate) content_type: &'a str,
    pub(crate) timestamp_s: Option<u64>,
    pub(crate) headers: &'a [u8],
    pub(crate) body: Body<'a>,
}

/// A larger body is not copied into the block with the rest.
const BODY_APART: usize = 16 << 10;

impl Message {
    /// The message of these parts, if AMQP can carry them as they are. `block` is a buffer to write it in.
    pub(crate) fn new(parts: Parts<'_>, block: &mut Vec<u8>) -> Result<Message, Refusal> {
        fitting("exchange", &parts.exchange)?;
        let texts = [
            fitting("routing key", parts.routing_key)?,
            fitting("message id", parts.message_id)?,
            fitting("type", parts.event_type)?,
            fitting("correlation id", parts.correlation_id.unwrap_or_default())?,
            fitting("content type", parts.content_type)?,
        ];
        block.clear();
        let mut ends = [0; 6];
        for (part, end) in texts.map(str::as_bytes).into_iter().chain([parts.headers]).zip(&mut ends) {
            block.extend_from_slice(part);
            *end = u32::try_from(block.len()).expect("what comes from a row has at most 1 GiB");
        }
        let apart = if parts.body.len() > BODY_APART {
            Some(parts.body.into_bytes())
        } else {
            block.extend_from_slice(&parts.body);
            None
        };
        Ok(Message {
            position: parts.position,
            exchange: parts.exchange,
            timestamp_s: parts.timestamp_s,
            block: Arc::from(&block[..]),
            ends,
            has_correlation_id: parts.correlation_id.is_some(),
            apart,
        })
    }

    /// The same message to another exchange and with other headers.
    pub(crate) fn with(&self, exchange: Arc<str>, headers: &[u8]) -> Result<Message, Refusal> {
        let parts = Parts {
            position: self.position,
            exchange,
            routing_key: self.routing_key(),
            message_id: self.message_id(),
            event_type: self.event_type(),
            correlation_id: self.correlation_id(),
            content_type: self.content_type(),
            timestamp_s: self.timestamp_s,
            headers,
            body: self.apart.clone().map_or(Body::Slice(self.body()), Body::Whole),
        };
        Message::new(parts, &mut Vec::new())
    }

    /// The routing key.
    pub fn routing_key(&self) -> &str {
        self.text(Part::RoutingKey)
    }

    /// The property `message_id`.
    pub fn message_id(&self) -> &str {
        self.text(Part::MessageId)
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

    /// Every header but `postrider_position`, names unique and at most 255 bytes.
    pub fn headers(&self) -> impl Iterator<Item = (&str, HeaderValue<&str>)> {
        table::read(self.header_table())
    }

    /// The same as AMQP carries them, without the table's length.
    pub fn header_table(&self) -> &[u8] {
        self.part(Part::Headers)
    }

    /// The body.
    pub fn body(&self) -> &[u8] {
        self.apart.as_deref().unwrap_or_else(|| &self.block[self.ends[Part::Headers as usize] as usize..])
    }

    /// The body to be kept.
    pub(crate) fn to_body(&self) -> Bytes {
        self.apart.clone().unwrap_or_else(|| Bytes::copy_from_slice(self.body()))
    }

    /// What the message holds in memory beside itself, in bytes.
    pub(crate) fn held_bytes(&self) -> usize {
        const ALLOCATION: usize = 32;
        self.block.len() + ALLOCATION + self.apart.as_ref().map_or(0, |body| body.len() + ALLOCATION)
    }

    fn part(&self, part: Part) -> &[u8] {
        let number = part as usize;
        let begin = number.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.block[begin as usize..self.ends[number] as usize]
    }

    fn text(&self, part: Part) -> &str {
        std::str::from_utf8(self.part(part)).expect("it was written from text")
    }
}

/// Without the body, which may hold anything.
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

/// Names a window; unique for the life of the process, so that a late answer can never settle
/// another window's events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WindowId(pub u64);

/// Messages that go out together on one channel and are settled together.
#[derive(Clone, Debug)]
pub struct Window {
    /// Its name in the [`PublishResult`].
    pub id: WindowId,
    /// The messages, in the order in which they are published; never empty. The relay keeps its own
    /// handle on each, so a lost window loses nothing.
    pub messages: Vec<Message>,
}

/// What the broker said about a window: cumulative, one verdict for each message in order.
#[derive(Clone, Debug)]
pub struct PublishResult {
    /// The window this answers.
    pub window: WindowId,
    /// One verdict for each message of the window, in order.
    pub verdicts: Vec<Verdict>,
    /// Why the answer comes now, and what that means for the unanswered.
    pub end: WindowEnd,
    /// From the hand-over to the broker until the last confirm in this answer.
    pub took: Duration,
}

/// The broker's word on one message. Only [`Verdict::Confirmed`] is a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Confirmed, and not returned.
    Confirmed,
    /// `basic.nack`: the broker could not take it (a full queue, a died queue process).
    Nacked,
    /// `basic.return`: no queue is bound for its route.
    Returned {
        /// The AMQP reply code, 312 for "no route".
        code: u16,
    },
    /// No word yet, or none any more: see [`WindowEnd`].
    Unanswered,
}

/// Why a window is answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WindowEnd {
    /// Every message has its verdict.
    Complete,
    /// No progress for a while: the lane is free again, the unanswered are still awaited on the
    /// old channel, another answer to the same window follows.
    Stalled,
    /// The unanswered did not come within the confirm timeout; their channel is closed, a late
    /// confirm counts for nothing.
    Overdue,
    /// The server closed the channel (an exception, AMQP 0-9-1 section 1.1): one of the
    /// unanswered is the culprit, the outcome of all of them is unknown.
    ChannelClosed {
        /// The reply code, such as 404.
        code: u16,
        /// The server's text.
        text: String,
    },
    /// The server closed the whole connection with a 50x code while the window was out.
    ConnectionClosed {
        /// The reply code, such as 501.
        code: u16,
        /// The server's text.
        text: String,
    },
    /// The connection is gone for a reason that is not the messages'.
    Disconnected,
}

/// What the relay must know of the broker to hand out windows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Broker {
    /// No connection.
    Down,
    /// Connected, but the broker takes nothing (`connection.blocked`).
    Blocked,
    /// Connected and willing.
    Ready(BrokerLimits),
}

/// What the connection negotiated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BrokerLimits {
    /// The largest frame, in bytes (`connection.tune`); a header table must fit in one.
    pub frame_max: u32,
}
