//! Encodes client frames (AMQP 0-9-1, section 2.3.5) directly into the write buffer.

use postrider_relay::{APP_ID, Message};

use super::method;

/// The header that identifies an event. Returned messages are matched by it.
pub(crate) const POSITION: &str = "postrider_position";

/// The bytes that start a connection.
pub(crate) const PROTOCOL_HEADER: [u8; 8] = *b"AMQP\0\0\x09\x01";

pub(crate) const METHOD: u8 = 1;
pub(crate) const HEADER: u8 = 2;
pub(crate) const BODY: u8 = 3;
pub(crate) const HEARTBEAT: u8 = 8;
pub(crate) const END: u8 = 0xCE;
/// The size of a frame without its payload: type, channel, length and end marker.
pub(crate) const OVERHEAD: usize = 8;

const PERSISTENT: u8 = 2;

/// A buffer of encoded frames.
#[derive(Debug, Default)]
pub(crate) struct Frames {
    pub(crate) bytes: Vec<u8>,
}

impl Frames {
    /// Appends a frame whose payload is written by `fill`.
    fn frame(&mut self, kind: u8, channel: u16, fill: impl FnOnce(&mut Self)) {
        self.u8(kind);
        self.u16(channel);
        self.length_prefixed(fill);
        self.u8(END);
    }

    /// Appends a method frame.
    pub(crate) fn method(
        &mut self,
        channel: u16,
        (class, method): (u16, u16),
        arguments: impl FnOnce(&mut Self),
    ) {
        self.frame(METHOD, channel, |out| {
            out.u16(class);
            out.u16(method);
            arguments(out);
        });
    }

    pub(crate) fn heartbeat(&mut self) {
        self.frame(HEARTBEAT, 0, |_| {});
    }

    /// Appends a normal `channel.close`, or `connection.close` if `channel` is 0.
    pub(crate) fn close(&mut self, channel: u16) {
        let id = if channel == 0 { method::CONNECTION_CLOSE } else { method::CHANNEL_CLOSE };
        self.method(channel, id, |out| {
            out.u16(200); // reply code: success
            out.short(""); // reply text
            out.u32(0); // class and method that failed
        });
    }

    /// Appends a mandatory `basic.publish`, the content header, and the body in frames of at most `frame_max`
    /// bytes.
    pub(crate) fn publish(&mut self, channel: u16, message: &Message, frame_max: usize) {
        self.method(channel, method::BASIC_PUBLISH, |out| {
            out.u16(0); // reserved
            out.short(&message.exchange);
            out.short(message.routing_key());
            out.u8(1); // mandatory
        });
        self.frame(HEADER, channel, |out| {
            out.u16(60); // class: basic
            out.u16(0); // weight
            out.u64(message.body().len() as u64);
            out.properties(message);
        });
        for part in message.body().chunks(frame_max - OVERHEAD) {
            self.frame(BODY, channel, |out| out.bytes.extend_from_slice(part));
        }
    }

    /// Appends the property flags and values in the order of section 4.2.6.1.
    fn properties(&mut self, message: &Message) {
        const CONTENT_TYPE: u16 = 1 << 15;
        const HEADERS: u16 = 1 << 13;
        const DELIVERY_MODE: u16 = 1 << 12;
        const PRIORITY: u16 = 1 << 11;
        const CORRELATION_ID: u16 = 1 << 10;
        const EXPIRATION: u16 = 1 << 8;
        const MESSAGE_ID: u16 = 1 << 7;
        const TIMESTAMP: u16 = 1 << 6;
        const TYPE: u16 = 1 << 5;
        const APP: u16 = 1 << 3;
        let mut flags = HEADERS | DELIVERY_MODE | APP;
        // Empty properties are omitted, because some consumers fail on them.
        for (flag, present) in [
            (CONTENT_TYPE, !message.content_type().is_empty()),
            (PRIORITY, message.priority.is_some()),
            (CORRELATION_ID, message.correlation_id().is_some()),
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

    /// Appends a table entry whose value is a string. RabbitMQ accepts only long strings in tables.
    pub(crate) fn text_field(&mut self, name: &str, text: &str) {
        self.short(name);
        self.u8(b'S');
        self.long(text.as_bytes());
    }

    pub(crate) fn u8(&mut self, value: u8) {
        self.bytes.push(value);
    }

    pub(crate) fn u16(&mut self, value: u16) {
        self.bytes.extend_from_slice(&value.to_be_bytes());
    }

    pub(crate) fn u32(&mut self, value: u32) {
        self.bytes.extend_from_slice(&value.to_be_bytes());
    }

    fn u64(&mut self, value: u64) {
        self.bytes.extend_from_slice(&value.to_be_bytes());
    }

    /// Appends a short string. Callers have already rejected strings over 255 bytes, which would be
    /// truncated.
    pub(crate) fn short(&mut self, text: &str) {
        let length = u8::try_from(text.len()).unwrap_or(u8::MAX);
        self.u8(length);
        self.bytes.extend_from_slice(&text.as_bytes()[..length.into()]);
    }

    fn short_if_any(&mut self, text: &str) {
        if !text.is_empty() {
            self.short(text);
        }
    }

    pub(crate) fn long(&mut self, bytes: &[u8]) {
        self.length_prefixed(|out| out.bytes.extend_from_slice(bytes));
    }

    /// Appends what `fill` writes, prefixed by its 32-bit length.
    pub(crate) fn length_prefixed(&mut self, fill: impl FnOnce(&mut Self)) {
        let at = self.bytes.len();
        self.u32(0);
        fill(self);
        let length = self.bytes.len() - at - 4;
        let written = u32::try_from(length).expect("a frame is no larger than was agreed");
        self.bytes[at..at + 4].copy_from_slice(&written.to_be_bytes());
    }
}
