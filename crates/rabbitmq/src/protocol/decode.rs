//! Decodes the server frames that a publisher needs (AMQP 0-9-1 with RabbitMQ's extensions). Malformed input
//! produces an error, never a panic.

use super::encode::{BODY, END, HEADER, HEARTBEAT, METHOD, OVERHEAD, POSITION};
use super::method;

/// A decoded frame from the broker.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ServerFrame<'a> {
    Heartbeat,
    Start {
        mechanisms: &'a str,
        /// The `version` server property, if present.
        version: Option<&'a str>,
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
    if length > frame_max || !matches!(kind, METHOD | HEADER | BODY | HEARTBEAT) {
        return Err(Malformed);
    }
    let Some(frame) = bytes.get(..length + OVERHEAD) else { return Ok(None) };
    if frame.last() != Some(&END) {
        return Err(Malformed);
    }
    let mut payload = Cursor(&frame[7..7 + length]);
    let decoded = match kind {
        METHOD => payload.method(),
        HEADER => payload.header(),
        BODY => Some(ServerFrame::Other),
        _ => Some(ServerFrame::Heartbeat),
    };
    Ok(Some((u16::from_be_bytes(channel), decoded.ok_or(Malformed)?, frame.len())))
}

struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    fn method(&mut self) -> Option<ServerFrame<'a>> {
        Some(match (self.u16()?, self.u16()?) {
            method::CONNECTION_START => {
                self.take(2)?; // protocol version
                let version = Cursor(self.long()?).text(b"version");
                ServerFrame::Start { mechanisms: std::str::from_utf8(self.long()?).ok()?, version }
            }
            method::CONNECTION_TUNE => ServerFrame::Tune {
                channel_max: self.u16()?,
                frame_max: self.u32()?,
                heartbeat_s: self.u16()?,
            },
            method::CONNECTION_OPEN_OK => ServerFrame::Opened,
            method::CONNECTION_CLOSE => ServerFrame::Closed { code: self.u16()?, text: self.lossy_string()? },
            method::CONNECTION_CLOSE_OK => ServerFrame::CloseOk,
            method::CONNECTION_BLOCKED => ServerFrame::Blocked { reason: self.lossy_string()? },
            method::CONNECTION_UNBLOCKED => ServerFrame::Unblocked,
            method::CHANNEL_CLOSE => {
                ServerFrame::ChannelClosed { code: self.u16()?, text: self.lossy_string()? }
            }
            method::CHANNEL_CLOSE_OK => ServerFrame::ChannelCloseOk,
            method::EXCHANGE_DECLARE_OK => ServerFrame::Declared,
            method::CONFIRM_SELECT_OK => ServerFrame::ConfirmSelectOk,
            method::BASIC_ACK => ServerFrame::Ack { tag: self.u64()?, multiple: self.u8()? & 1 == 1 },
            method::BASIC_NACK => ServerFrame::Nack { tag: self.u64()?, multiple: self.u8()? & 1 == 1 },
            method::BASIC_RETURN => ServerFrame::Returned { code: self.u16()? },
            _ => ServerFrame::Other,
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

    /// Finds a string field in a table. Returns `None` if it is absent or an earlier field is unreadable.
    fn text(&mut self, name: &[u8]) -> Option<&'a str> {
        loop {
            let found = self.short()? == name;
            let (kind, value) = self.value()?;
            if found {
                return std::str::from_utf8(value).ok().filter(|_| kind == b'S');
            }
        }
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

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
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
        let draft = StoredMessage {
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
        draft.complete(position, body).expect("the message is valid")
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
        frames.method(2, method::BASIC_ACK, |out| {
            out.u32(0);
            out.u32(5);
            out.u8(1);
        });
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
        let start = |properties: &dyn Fn(&mut Frames)| {
            let mut frames = Frames::default();
            frames.method(0, method::CONNECTION_START, |out| {
                out.u8(0);
                out.u8(9);
                out.length_prefixed(properties);
                out.long(b"PLAIN AMQPLAIN");
                out.long(b"en_US");
            });
            frames.bytes
        };
        let check = |bytes: &[u8], expected| {
            let frame = read(bytes, FRAME_MAX).unwrap().map(|(_, frame, _)| frame);
            assert_eq!(frame, Some(ServerFrame::Start { mechanisms: "PLAIN AMQPLAIN", version: expected }));
        };
        let usual = |out: &mut Frames| {
            out.short("capabilities");
            out.u8(b'F');
            out.length_prefixed(|out| {
                out.short("basic.nack");
                out.u8(b't');
                out.u8(1);
            });
            out.text_field("version", "3.13.7");
        };
        check(&start(&usual), Some("3.13.7"));
        check(&start(&|_| {}), None);
        // An unknown field type must not prevent the login.
        let odd = |out: &mut Frames| {
            out.short("odd");
            out.u8(b'?');
            out.text_field("version", "1");
        };
        check(&start(&odd), None);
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
