//! Decodes the server frames that a publisher needs (AMQP 0-9-1 with RabbitMQ's extensions). Malformed input
//! produces an error, never a panic.
//!
//! amq-protocol parses the methods. Content headers are read here, because only one of their fields is needed, and
//! because the library refuses text that is not UTF-8.

use amq_protocol::protocol::constants::{FRAME_BODY, FRAME_END, FRAME_HEADER, FRAME_HEARTBEAT, FRAME_METHOD};
use amq_protocol::protocol::{AMQPClass, basic, channel, confirm, connection, exchange, parse_class};
use amq_protocol::types::AMQPValue;

use super::encode::{OVERHEAD, POSITION};

/// The class and method ids of the methods whose text may not be valid UTF-8.
const CONNECTION_CLOSE: (u16, u16) = (10, 50);
const CONNECTION_BLOCKED: (u16, u16) = (10, 60);
const CHANNEL_CLOSE: (u16, u16) = (20, 40);

/// A decoded frame from the broker.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ServerFrame<'a> {
    Heartbeat,
    Start {
        mechanisms: String,
        /// The `version` server property, if present.
        version: Option<String>,
        /// The `cluster_name` server property, or an empty string.
        cluster_name: String,
    },
    Tune {
        channel_max: u16,
        frame_max: u32,
        heartbeat_s: u16,
    },
    Opened,
    Closed {
        code: u16,
        text: String,
    },
    CloseOk,
    Blocked {
        reason: String,
    },
    Unblocked,
    ChannelClosed {
        code: u16,
        text: String,
    },
    ChannelCloseOk,
    Declared,
    ConfirmSelectOk,
    Ack {
        tag: u64,
        multiple: bool,
    },
    Nack {
        tag: u64,
        multiple: bool,
    },
    /// `basic.return`, which is followed by the message's content header and body.
    Returned {
        code: u16,
    },
    /// The content header of a returned message.
    Properties {
        position: Option<&'a [u8]>,
    },
    /// A frame that the publisher ignores.
    Other,
}

/// The input is not an AMQP 0-9-1 frame, or exceeds the negotiated size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the broker sent an invalid AMQP 0-9-1 frame")]
pub(crate) struct Malformed;

/// Decodes the first frame of `bytes` and returns its channel, content and size, or `None` if it is
/// incomplete.
pub(crate) fn read(
    bytes: &[u8],
    frame_max: usize,
) -> Result<Option<(u16, ServerFrame<'_>, usize)>, Malformed> {
    let Some((head, _)) = bytes.split_first_chunk::<7>() else { return Ok(None) };
    let [kind, channel @ .., a, b, c, d] = *head;
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    if length > frame_max || !matches!(kind, FRAME_METHOD | FRAME_HEADER | FRAME_BODY | FRAME_HEARTBEAT) {
        return Err(Malformed);
    }
    let Some(frame) = bytes.get(..length + OVERHEAD) else { return Ok(None) };
    if frame.last() != Some(&FRAME_END) {
        return Err(Malformed);
    }
    let mut payload = Cursor(&frame[7..7 + length]);
    let decoded = match kind {
        FRAME_METHOD => match parse_class(payload.0) {
            Ok((_, method)) => Some(method.into()),
            Err(_) => payload.method_with_invalid_text(),
        },
        FRAME_HEADER => payload.header(),
        FRAME_BODY => Some(ServerFrame::Other),
        _ => Some(ServerFrame::Heartbeat),
    };
    Ok(Some((u16::from_be_bytes(channel), decoded.ok_or(Malformed)?, frame.len())))
}

impl From<AMQPClass> for ServerFrame<'_> {
    fn from(method: AMQPClass) -> Self {
        match method {
            AMQPClass::Connection(connection::AMQPMethod::Start(start)) => {
                let property = |name: &str| match start.server_properties.inner().get(name) {
                    Some(AMQPValue::LongString(value)) => Some(value.to_string()),
                    _ => None,
                };
                Self::Start {
                    mechanisms: start.mechanisms.to_string(),
                    version: property("version"),
                    cluster_name: property("cluster_name").unwrap_or_default(),
                }
            }
            AMQPClass::Connection(connection::AMQPMethod::Tune(tune)) => Self::Tune {
                channel_max: tune.channel_max,
                frame_max: tune.frame_max,
                heartbeat_s: tune.heartbeat,
            },
            AMQPClass::Connection(connection::AMQPMethod::OpenOk(_)) => Self::Opened,
            AMQPClass::Connection(connection::AMQPMethod::Close(close)) => {
                Self::Closed { code: close.reply_code, text: close.reply_text.into() }
            }
            AMQPClass::Connection(connection::AMQPMethod::CloseOk(_)) => Self::CloseOk,
            AMQPClass::Connection(connection::AMQPMethod::Blocked(blocked)) => {
                Self::Blocked { reason: blocked.reason.into() }
            }
            AMQPClass::Connection(connection::AMQPMethod::Unblocked(_)) => Self::Unblocked,
            AMQPClass::Channel(channel::AMQPMethod::Close(close)) => {
                Self::ChannelClosed { code: close.reply_code, text: close.reply_text.into() }
            }
            AMQPClass::Channel(channel::AMQPMethod::CloseOk(_)) => Self::ChannelCloseOk,
            AMQPClass::Exchange(exchange::AMQPMethod::DeclareOk(_)) => Self::Declared,
            AMQPClass::Confirm(confirm::AMQPMethod::SelectOk(_)) => Self::ConfirmSelectOk,
            AMQPClass::Basic(basic::AMQPMethod::Ack(ack)) => {
                Self::Ack { tag: ack.delivery_tag, multiple: ack.multiple }
            }
            AMQPClass::Basic(basic::AMQPMethod::Nack(nack)) => {
                Self::Nack { tag: nack.delivery_tag, multiple: nack.multiple }
            }
            AMQPClass::Basic(basic::AMQPMethod::Return(returned)) => {
                Self::Returned { code: returned.reply_code }
            }
            _ => Self::Other,
        }
    }
}

struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    /// Decodes a method that amq-protocol has refused because its text is not UTF-8. A reply text quotes names from
    /// outbox rows, and the broker can truncate it in the middle of a character.
    fn method_with_invalid_text(&mut self) -> Option<ServerFrame<'a>> {
        Some(match (self.u16()?, self.u16()?) {
            CONNECTION_CLOSE => ServerFrame::Closed { code: self.u16()?, text: self.lossy_string()? },
            CONNECTION_BLOCKED => ServerFrame::Blocked { reason: self.lossy_string()? },
            CHANNEL_CLOSE => ServerFrame::ChannelClosed { code: self.u16()?, text: self.lossy_string()? },
            _ => return None,
        })
    }

    /// Decodes a content header frame. The properties after the header table are ignored.
    fn header(&mut self) -> Option<ServerFrame<'a>> {
        self.take(2 + 2 + 8)?; // class, weight and body size
        let flags = self.u16()?;
        // The content type (bit 15) and the content encoding (14) precede the header table (13).
        for flag in [15, 14] {
            if flags & (1 << flag) != 0 {
                self.short()?;
            }
        }
        let mut position = None;
        if flags & (1 << 13) != 0 {
            let mut table = Cursor(self.long()?);
            while !table.0.is_empty() {
                let name = table.short()?;
                let (kind, value) = table.value()?;
                if name == POSITION.as_bytes() && kind == b'S' {
                    position = Some(value);
                }
            }
        }
        Some(ServerFrame::Properties { position })
    }

    /// Reads a table value and its type tag, as defined in RabbitMQ's AMQP 0-9-1 errata.
    fn value(&mut self) -> Option<(u8, &'a [u8])> {
        let kind = self.u8()?;
        let size = match kind {
            b'S' | b'F' | b'A' | b'x' => return Some((kind, self.long()?)),
            b'V' => 0,
            b't' | b'b' | b'B' => 1,
            b's' | b'u' => 2,
            b'I' | b'i' | b'f' => 4,
            b'l' | b'd' | b'T' => 8,
            b'D' => 5,
            _ => return None,
        };
        Some((kind, self.take(size)?))
    }

    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_be_bytes)
    }

    fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn short(&mut self) -> Option<&'a [u8]> {
        let length = self.u8()?;
        self.take(length.into())
    }

    fn long(&mut self) -> Option<&'a [u8]> {
        let length = self.u32()?;
        self.take(length as usize)
    }

    /// Reads a short string, replacing invalid UTF-8.
    fn lossy_string(&mut self) -> Option<String> {
        Some(String::from_utf8_lossy(self.short()?).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use postrider_relay::quarantine::StoredMessage;
    use postrider_relay::{HeaderValue, Lsn, Message, Position};
    use proptest::prelude::*;

    use super::*;
    use crate::protocol::encode::Frames;

    const FRAME_MAX: usize = 131_072;

    fn message(body: usize) -> Message {
        let stored = StoredMessage {
            exchange: Some("postrider".into()),
            routing_key: Some("order.placed".into()),
            message_id: Some("E-1".into()),
            event_type: Some("placed".into()),
            correlation_id: Some("C-1".into()),
            content_type: Some("application/json".into()),
            timestamp_s: Some(7),
            headers: vec![
                ("a".into(), HeaderValue::Text("x".into())),
                ("b".into(), HeaderValue::Bool(true)),
                ("c".into(), HeaderValue::Int(1)),
                ("d".into(), HeaderValue::Long(1)),
            ],
            body: Some(vec![b'x'; body].into()),
            ..StoredMessage::default()
        };
        let position = Position { commit_lsn: Lsn(0x16B_3748), index: 3 };
        stored.complete(position, body).expect("the message is valid")
    }

    #[test]
    fn the_position_header_survives_a_round_trip() {
        let mut frames = Frames::default();
        frames.publish(9, &message(10_000), 4096);
        let (mut rest, mut seen) = (&frames.bytes[..], Vec::new());
        while let Some((channel, frame, size)) = read(rest, 4096).unwrap() {
            assert!(channel == 9 && size <= 4096);
            seen.push(frame);
            rest = &rest[size..];
        }
        assert!(rest.is_empty());
        let position = Some(&b"0/16B3748/3"[..]);
        let mut expected = vec![ServerFrame::Other, ServerFrame::Properties { position }];
        expected.extend([(); 3].map(|()| ServerFrame::Other));
        assert_eq!(seen, expected);
    }

    #[test]
    fn a_frame_is_read_once_it_is_whole() {
        let mut frames = Frames::default();
        let ack = basic::Ack { delivery_tag: 5, multiple: true };
        frames.method(2, AMQPClass::Basic(basic::AMQPMethod::Ack(ack)));
        let bytes = frames.bytes;
        for end in 0..bytes.len() {
            assert_eq!(read(&bytes[..end], FRAME_MAX), Ok(None));
        }
        assert_eq!(
            read(&bytes, FRAME_MAX),
            Ok(Some((2, ServerFrame::Ack { tag: 5, multiple: true }, bytes.len())))
        );
        let mut broken = bytes.clone();
        *broken.last_mut().unwrap() = 0;
        assert_eq!(read(&broken, FRAME_MAX), Err(Malformed));
        assert_eq!(read(&bytes, 4), Err(Malformed));
    }

    #[test]
    fn the_server_version_is_optional() {
        for version in [Some("3.13.7"), None] {
            let mut start = connection::Start { mechanisms: "PLAIN AMQPLAIN".into(), ..Default::default() };
            if let Some(version) = version {
                start.server_properties.insert("version".into(), AMQPValue::LongString(version.into()));
            }
            let mut frames = Frames::default();
            frames.connection_method(connection::AMQPMethod::Start(start));
            let expected = ServerFrame::Start {
                mechanisms: "PLAIN AMQPLAIN".into(),
                version: version.map(str::to_owned),
                cluster_name: String::new(),
            };
            assert_eq!(read(&frames.bytes, FRAME_MAX), Ok(Some((0, expected, frames.bytes.len()))));
        }
    }

    #[test]
    fn a_close_is_understood_even_if_its_text_is_not_utf8() {
        let (reply_code, reply_text) = (404, "no #");
        let close = connection::Close { reply_code, reply_text: reply_text.into(), ..Default::default() };
        let close_channel =
            channel::Close { reply_code, reply_text: reply_text.into(), ..Default::default() };
        for (last_byte, text) in [(b'x', "no x"), (0xC3, "no \u{FFFD}")] {
            for (method, expected) in [
                (
                    AMQPClass::Connection(connection::AMQPMethod::Close(close.clone())),
                    ServerFrame::Closed { code: reply_code, text: text.into() },
                ),
                (
                    AMQPClass::Channel(channel::AMQPMethod::Close(close_channel.clone())),
                    ServerFrame::ChannelClosed { code: reply_code, text: text.into() },
                ),
            ] {
                let number = u16::from(matches!(method, AMQPClass::Channel(_)));
                let mut frames = Frames::default();
                frames.method(number, method);
                *frames.bytes.iter_mut().find(|byte| **byte == b'#').unwrap() = last_byte;
                assert_eq!(read(&frames.bytes, FRAME_MAX), Ok(Some((number, expected, frames.bytes.len()))));
            }
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = read(&bytes, FRAME_MAX);
        }

        #[test]
        fn corrupted_frames_do_not_panic(at in 0..300usize, byte: u8) {
            let mut frames = Frames::default();
            frames.publish(1, &message(10), FRAME_MAX);
            let at = at % frames.bytes.len();
            frames.bytes[at] = byte;
            let mut rest = &frames.bytes[..];
            while let Ok(Some((_, _, size))) = read(rest, FRAME_MAX) {
                rest = &rest[size..];
            }
        }
    }
}
