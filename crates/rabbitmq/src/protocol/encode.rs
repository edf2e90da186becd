//! Encodes client frames (AMQP 0-9-1, section 2.3.5) directly into the write buffer. Published messages have their own
//! encoder, because amq-protocol would need a copy of each property, header and body.

use std::collections::VecDeque;
use std::ops::Range;

use amq_protocol::frame::{AMQPFrame, ProtocolVersion, gen_frame};
use amq_protocol::protocol::constants::{FRAME_BODY, FRAME_END, FRAME_HEADER, FRAME_METHOD, REPLY_SUCCESS};
use amq_protocol::protocol::{AMQPClass, channel, confirm, connection};
use postrider_relay::{APP_ID, Message};

/// The header that identifies an event. Returned messages are matched by it.
pub(crate) const POSITION: &str = "postrider_position";

/// The size of a frame without its payload: type, channel, length and end marker.
pub(crate) const OVERHEAD: usize = 8;

/// A body of this size is written from its message instead of being copied.
const SHARED_BODY_BYTES: usize = 1 << 20;
/// Each frame of such a body takes two writes, which pays only for large frames.
const SHARED_FRAME_BYTES: usize = 32 << 10;

const BASIC_CLASS: u16 = 60;
const PUBLISH_METHOD: u16 = 40;
const PERSISTENT: u8 = 2;

/// A buffer of encoded frames.
#[derive(Debug, Default)]
pub(crate) struct Frames {
    /// What precedes `bytes`, up to the end of the last shared body.
    segments: VecDeque<Segment>,
    segment_bytes: usize,
    /// The end of the buffer.
    pub(crate) bytes: Vec<u8>,
    /// The number of bytes that were removed from the front.
    removed: u64,
}

#[derive(Debug)]
enum Segment {
    Encoded(Vec<u8>),
    Body(Message, Range<usize>),
}

impl Segment {
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Encoded(bytes) => bytes,
            Self::Body(message, range) => &message.body()[range.clone()],
        }
    }
}

impl Frames {
    pub(crate) fn len(&self) -> usize {
        self.segment_bytes + self.bytes.len()
    }

    /// The offset of the buffer's end among all bytes of the connection.
    pub(crate) fn end(&self) -> u64 {
        self.removed + self.len() as u64
    }

    /// Some of the bytes that follow the first `offset`.
    pub(crate) fn after(&self, mut offset: usize) -> &[u8] {
        for bytes in self.segments.iter().map(Segment::bytes) {
            if offset < bytes.len() {
                return &bytes[offset..];
            }
            offset -= bytes.len();
        }
        &self.bytes[offset..]
    }

    /// Removes the first `count` bytes, which have been written.
    pub(crate) fn remove(&mut self, mut count: usize) {
        self.removed += count as u64;
        self.segment_bytes = self.segment_bytes.saturating_sub(count);
        while let Some(segment) = self.segments.front_mut() {
            let length = segment.bytes().len();
            if count < length {
                match segment {
                    Segment::Encoded(bytes) => drop(bytes.drain(..count)),
                    Segment::Body(_, range) => range.start += count,
                }
                return;
            }
            count -= length;
            self.segments.pop_front();
        }
        self.bytes.drain(..count);
    }

    /// Appends the bytes that start a connection.
    pub(crate) fn protocol_header(&mut self) {
        self.push(&AMQPFrame::ProtocolHeader(ProtocolVersion::amqp_0_9_1()));
    }

    pub(crate) fn heartbeat(&mut self) {
        self.push(&AMQPFrame::Heartbeat);
    }

    /// Appends a method frame.
    pub(crate) fn method(&mut self, channel: u16, method: AMQPClass) {
        self.push(&AMQPFrame::Method(channel, method));
    }

    /// Appends a method of the class `connection`, which always uses channel 0.
    pub(crate) fn connection_method(&mut self, method: connection::AMQPMethod) {
        self.method(0, AMQPClass::Connection(method));
    }

    pub(crate) fn open_channel(&mut self, number: u16) {
        self.method(number, AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {})));
    }

    /// Appends `confirm.select`, which turns publisher confirms on.
    pub(crate) fn select_confirms(&mut self, number: u16) {
        let select = confirm::Select { nowait: false };
        self.method(number, AMQPClass::Confirm(confirm::AMQPMethod::Select(select)));
    }

    /// Appends a normal `channel.close`, or `connection.close` if `number` is 0.
    pub(crate) fn close(&mut self, number: u16) {
        if number == 0 {
            let close = connection::Close { reply_code: REPLY_SUCCESS, ..connection::Close::default() };
            self.connection_method(connection::AMQPMethod::Close(close));
        } else {
            let close = channel::Close { reply_code: REPLY_SUCCESS, ..channel::Close::default() };
            self.method(number, AMQPClass::Channel(channel::AMQPMethod::Close(close)));
        }
    }

    /// Appends `channel.close-ok`, or `connection.close-ok` if `number` is 0.
    pub(crate) fn close_ok(&mut self, number: u16) {
        if number == 0 {
            self.connection_method(connection::AMQPMethod::CloseOk(connection::CloseOk {}));
        } else {
            self.method(number, AMQPClass::Channel(channel::AMQPMethod::CloseOk(channel::CloseOk {})));
        }
    }

    fn push(&mut self, frame: &AMQPFrame) {
        let encoded = gen_frame(frame)(Vec::new().into()).expect("the names in a frame have been checked");
        self.bytes.extend(encoded.write);
    }

    /// Appends a mandatory `basic.publish`, the content header, and the body in frames of at most `frame_max`
    /// bytes.
    pub(crate) fn publish(&mut self, channel: u16, message: &Message, frame_max: usize) {
        self.frame(FRAME_METHOD, channel, |out| {
            out.u16(BASIC_CLASS);
            out.u16(PUBLISH_METHOD);
            out.u16(0); // reserved
            out.short(&message.exchange);
            out.short(message.routing_key());
            out.u8(1); // mandatory
        });
        self.frame(FRAME_HEADER, channel, |out| {
            out.u16(BASIC_CLASS);
            out.u16(0); // weight
            out.u64(message.body().len() as u64);
            out.properties(message);
        });
        let is_shared = message.body().len() >= SHARED_BODY_BYTES && frame_max >= SHARED_FRAME_BYTES;
        let mut start = 0;
        for part in message.body().chunks(frame_max - OVERHEAD) {
            if is_shared {
                self.shared_body_frame(channel, message, start..start + part.len());
            } else {
                self.frame(FRAME_BODY, channel, |out| out.bytes.extend_from_slice(part));
            }
            start += part.len();
        }
    }

    fn shared_body_frame(&mut self, channel: u16, message: &Message, part: Range<usize>) {
        self.u8(FRAME_BODY);
        self.u16(channel);
        self.u32(u32::try_from(part.len()).expect("a frame is no larger than was agreed"));
        self.segment_bytes += self.bytes.len() + part.len();
        self.segments.push_back(Segment::Encoded(std::mem::take(&mut self.bytes)));
        self.segments.push_back(Segment::Body(message.clone(), part));
        self.u8(FRAME_END);
    }

    /// Appends a frame whose payload is written by `fill`.
    fn frame(&mut self, kind: u8, channel: u16, fill: impl FnOnce(&mut Self)) {
        self.u8(kind);
        self.u16(channel);
        self.length_prefixed(fill);
        self.u8(FRAME_END);
    }

    /// Appends the property flags and values in the order of section 4.2.6.1.
    fn properties(&mut self, message: &Message) {
        const CONTENT_TYPE: u16 = 1 << 15;
        const CONTENT_ENCODING: u16 = 1 << 14;
        const HEADERS: u16 = 1 << 13;
        const DELIVERY_MODE: u16 = 1 << 12;
        const PRIORITY: u16 = 1 << 11;
        const CORRELATION_ID: u16 = 1 << 10;
        const REPLY_TO: u16 = 1 << 9;
        const EXPIRATION: u16 = 1 << 8;
        const MESSAGE_ID: u16 = 1 << 7;
        const TIMESTAMP: u16 = 1 << 6;
        const TYPE: u16 = 1 << 5;
        const APP: u16 = 1 << 3;
        let mut flags = HEADERS | DELIVERY_MODE | APP;
        // Empty properties are omitted, because some consumers fail on them.
        for (flag, present) in [
            (CONTENT_TYPE, !message.content_type().is_empty()),
            (CONTENT_ENCODING, message.content_encoding().is_some()),
            (PRIORITY, message.priority.is_some()),
            (CORRELATION_ID, message.correlation_id().is_some()),
            (REPLY_TO, message.reply_to().is_some()),
            (EXPIRATION, message.expiration_ms.is_some()),
            (MESSAGE_ID, !message.message_id().is_empty()),
            (TIMESTAMP, message.timestamp_s.is_some()),
            (TYPE, !message.event_type().is_empty()),
        ] {
            if present {
                flags |= flag;
            }
        }
        self.u16(flags);
        self.short_if_any(message.content_type());
        if let Some(encoding) = message.content_encoding() {
            self.short(encoding);
        }
        self.length_prefixed(|out| {
            out.bytes.extend_from_slice(message.header_table());
            out.short(POSITION);
            out.u8(b'S');
            out.length_prefixed(|out| {
                use std::io::Write as _;
                // Writing to a vector does not fail.
                let _ = write!(out.bytes, "{}", message.position);
            });
        });
        self.u8(PERSISTENT);
        self.bytes.extend(message.priority);
        if let Some(id) = message.correlation_id() {
            self.short(id);
        }
        if let Some(address) = message.reply_to() {
            self.short(address);
        }
        if let Some(ms) = message.expiration_ms {
            self.short(&ms.to_string());
        }
        self.short_if_any(message.message_id());
        if let Some(seconds) = message.timestamp_s {
            self.u64(seconds);
        }
        self.short_if_any(message.event_type());
        self.short(APP_ID);
    }

    fn u8(&mut self, value: u8) {
        self.bytes.push(value);
    }

    fn u16(&mut self, value: u16) {
        self.bytes.extend_from_slice(&value.to_be_bytes());
    }

    fn u32(&mut self, value: u32) {
        self.bytes.extend_from_slice(&value.to_be_bytes());
    }

    fn u64(&mut self, value: u64) {
        self.bytes.extend_from_slice(&value.to_be_bytes());
    }

    /// Appends a short string. Callers have already rejected strings over 255 bytes, which would be
    /// truncated.
    fn short(&mut self, text: &str) {
        let length = u8::try_from(text.len()).unwrap_or(u8::MAX);
        self.u8(length);
        self.bytes.extend_from_slice(&text.as_bytes()[..length.into()]);
    }

    fn short_if_any(&mut self, text: &str) {
        if !text.is_empty() {
            self.short(text);
        }
    }

    /// Appends what `fill` writes, prefixed by its 32-bit length.
    fn length_prefixed(&mut self, fill: impl FnOnce(&mut Self)) {
        let at = self.bytes.len();
        self.u32(0);
        fill(self);
        let length = self.bytes.len() - at - 4;
        let written = u32::try_from(length).expect("a frame is no larger than was agreed");
        self.bytes[at..at + 4].copy_from_slice(&written.to_be_bytes());
    }
}
