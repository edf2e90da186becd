//! Splits the broker's byte stream into frames (AMQP 0-9-1, section 4.2.3) and rewrites what lapin cannot read in them.
//!
//! Unrecognised frames pass through unchanged, and a rewritten frame never exceeds the negotiated size.

use std::collections::HashMap;
use std::ops::Range;

use crate::properties::{Cursor, InvalidString, annotate, annotation, inspect};
use crate::version::{self, VersionSlot};

const METHOD: u8 = 1;
const HEADER: u8 = 2;
/// The size of the type, channel and length that precede the payload.
const HEAD: usize = 7;
/// The size of the end marker.
const END: usize = 1;
/// The type tag of a byte array. Its length prefix is the same as that of a table or an array.
const BYTE_ARRAY: u8 = b'x';
/// The frame size limit before negotiation.
const FRAME_MIN: usize = 4096;

/// What becomes of a zero byte in a short string. lapin can receive such a string, but cannot send it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ZeroBytes {
    Keep,
    /// Treats them like invalid UTF-8.
    Replace,
}

/// Incrementally rewrites the incoming frames of one connection.
pub(crate) struct FrameFilter {
    /// The frame size that the client requests; `None` accepts the broker's.
    requested_max: Option<u32>,
    frame_max: usize,
    zero_bytes: ZeroBytes,
    /// The bytes received so far of a frame that must be inspected whole.
    partial: Vec<u8>,
    /// The remaining bytes of a frame that is passed through.
    passing: usize,
    /// Per channel, an invalid exchange name or routing key, kept until the message's content header arrives.
    routes: HashMap<u16, Vec<InvalidString>>,
    /// Receives the version that the broker announces in its first method.
    version: Option<VersionSlot>,
}

impl FrameFilter {
    pub(crate) fn new(requested_max: Option<u32>, zero_bytes: ZeroBytes) -> Self {
        let (partial, routes) = (Vec::new(), HashMap::new());
        Self {
            requested_max,
            frame_max: FRAME_MIN,
            zero_bytes,
            partial,
            passing: 0,
            routes,
            version: version::observer(),
        }
    }

    /// Consumes `bytes` and appends the output that is ready to `out`.
    pub(crate) fn pass(&mut self, mut bytes: &[u8], out: &mut Vec<u8>) {
        while !bytes.is_empty() {
            if self.passing > 0 {
                let (now, rest) = bytes.split_at(self.passing.min(bytes.len()));
                out.extend_from_slice(now);
                self.passing -= now.len();
                bytes = rest;
                continue;
            }
            let wanted = if self.partial.len() < HEAD { HEAD } else { size(&self.partial) };
            let (now, rest) = bytes.split_at((wanted - self.partial.len()).min(bytes.len()));
            self.partial.extend_from_slice(now);
            bytes = rest;
            if self.partial.len() < wanted {
                return;
            }
            if !matches!(self.partial[0], METHOD | HEADER) {
                // Body and heartbeat frames contain no short strings, so they need no buffering.
                self.passing = size(&self.partial) - self.partial.len();
                out.append(&mut self.partial);
            } else if self.partial.len() == size(&self.partial) {
                self.sanitize_frame();
                out.append(&mut self.partial);
            }
        }
    }

    /// Replaces invalid UTF-8 in the buffered frame, which is complete, and turns its deep headers into byte arrays.
    fn sanitize_frame(&mut self) {
        let channel = u16::from_be_bytes([self.partial[1], self.partial[2]]);
        let payload = HEAD..self.partial.len() - END;
        if self.partial[0] == METHOD {
            if let Some(slot) = self.version.take()
                && let Some(version) = version::parse(&self.partial[payload.clone()])
            {
                slot.get_or_init(|| version);
            }
            match parse_method(&self.partial[payload.clone()]) {
                Some(Method::Tune { frame_max }) => {
                    let offered = if frame_max == 0 { u32::MAX } else { frame_max };
                    let agreed =
                        self.requested_max.filter(|max| *max > 0).map_or(offered, |max| max.min(offered));
                    self.frame_max = usize::try_from(agreed).unwrap_or(usize::MAX).max(FRAME_MIN);
                }
                Some(Method::Content(short_strings)) => {
                    // Discard the entry of an earlier message whose header never arrived.
                    self.routes.remove(&channel);
                    let invalid = replace_invalid(&mut self.partial[payload], short_strings, self.zero_bytes);
                    if !invalid.is_empty() {
                        self.routes.insert(channel, invalid);
                    }
                }
                None => {}
            }
            return;
        }
        let mut invalid = self.routes.remove(&channel).unwrap_or_default();
        let payload = &mut self.partial[payload];
        let Some(found) = inspect(payload) else { return };
        invalid.splice(0..0, replace_invalid(payload, found.short_strings, self.zero_bytes));
        for name in &found.deep_headers {
            payload[name.end] = BYTE_ARRAY;
        }
        let deep_headers: Vec<_> = found.deep_headers.into_iter().map(|name| &payload[name]).collect();
        let Some(text) = annotation(&invalid, &deep_headers) else { return };
        if let Some(annotated) = annotate(payload, text, self.frame_max - HEAD - END) {
            self.partial.truncate(3);
            let length = u32::try_from(annotated.len()).unwrap_or(u32::MAX);
            self.partial.extend_from_slice(&length.to_be_bytes());
            self.partial.extend_from_slice(&annotated);
            self.partial.push(0xCE);
        }
    }
}

/// Reads a frame's total size from its first seven bytes.
fn size(head: &[u8]) -> usize {
    let length = u32::from_be_bytes([head[3], head[4], head[5], head[6]]);
    HEAD + usize::try_from(length).unwrap_or(usize::MAX - HEAD - END) + END
}

enum Method {
    /// connection.tune
    Tune { frame_max: u32 },
    /// A method followed by a message, with the locations of the strings that the publisher chose.
    Content(Vec<(&'static str, Range<usize>)>),
}

fn parse_method(payload: &[u8]) -> Option<Method> {
    let mut cursor = Cursor::new(payload);
    let (class, method) = (cursor.u16()?, cursor.u16()?);
    match (class, method) {
        (10, 30) => {
            cursor.skip(2)?;
            return Some(Method::Tune { frame_max: cursor.u32()? });
        }
        // basic.return: skip the reply code and text.
        (60, 50) => {
            cursor.skip(2)?;
            cursor.short()?;
        }
        // basic.deliver: skip the consumer tag, delivery tag and redelivered flag.
        (60, 60) => {
            cursor.short()?;
            cursor.skip(8 + 1)?;
        }
        // basic.get-ok
        (60, 71) => cursor.skip(8 + 1)?,
        _ => return None,
    }
    Some(Method::Content(vec![("exchange", cursor.short()?), ("routing_key", cursor.short()?)]))
}

/// Replaces each invalid byte with `?` and returns the original strings.
fn replace_invalid(
    payload: &mut [u8],
    short_strings: Vec<(&'static str, Range<usize>)>,
    zero_bytes: ZeroBytes,
) -> Vec<InvalidString> {
    let mut invalid = Vec::new();
    for (name, position) in short_strings {
        let text = &mut payload[position];
        let replaces_zeros = zero_bytes == ZeroBytes::Replace && text.contains(&0);
        if !replaces_zeros && std::str::from_utf8(text).is_ok() {
            continue;
        }
        invalid.push(InvalidString { name, bytes: text.to_vec() });
        if replaces_zeros {
            text.iter_mut().filter(|byte| **byte == 0).for_each(|byte| *byte = b'?');
        }
        let mut at = 0;
        while let Err(error) = std::str::from_utf8(&text[at..]) {
            let from = at + error.valid_up_to();
            let to = error.error_len().map_or(text.len(), |bad| from + bad);
            text[from..to].fill(b'?');
            at = to;
        }
    }
    invalid
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::properties::NOT_UTF8;

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).expect("a short payload");
        [&[kind, 0, 1][..], &length.to_be_bytes(), payload, &[0xCE]].concat()
    }

    fn short(text: &[u8]) -> Vec<u8> {
        [&[u8::try_from(text.len()).expect("a short text")][..], text].concat()
    }

    fn long(text: &[u8]) -> Vec<u8> {
        [&u32::try_from(text.len()).expect("a short text").to_be_bytes()[..], text].concat()
    }

    fn deliver(routing_key: &[u8]) -> Vec<u8> {
        frame(
            METHOD,
            &[&[0, 60, 0, 60][..], &short(b"tag"), &[0; 9], &short(b"x"), &short(routing_key)].concat(),
        )
    }

    /// Builds a content header frame.
    fn header(flags: u16, properties: &[u8]) -> Vec<u8> {
        frame(HEADER, &[&[0, 60, 0, 0][..], &7u64.to_be_bytes(), &flags.to_be_bytes(), properties].concat())
    }

    fn body(bytes: &[u8]) -> Vec<u8> {
        frame(3, bytes)
    }

    fn passed(frame_max: u32, frames: &[Vec<u8>], piece: usize) -> Vec<u8> {
        let tune = frame(METHOD, &[&[0, 10, 0, 30, 7, 255][..], &frame_max.to_be_bytes(), &[0, 60]].concat());
        let (mut passing, mut out) = (FrameFilter::new(None, ZeroBytes::Keep), Vec::new());
        for bytes in [&tune[..], &frames.concat()].concat().chunks(piece) {
            passing.pass(bytes, &mut out);
        }
        out.split_off(tune.len())
    }

    fn check(frames: &[Vec<u8>], expected: &[Vec<u8>]) {
        for piece in [1, 2, 7, 1000] {
            assert_eq!(passed(131_072, frames, piece), expected.concat(), "in pieces of {piece}");
        }
    }

    fn entry(name: &[u8], text: &[u8]) -> Vec<u8> {
        [short(name), vec![b'S'], long(text)].concat()
    }

    fn annotation(text: &str) -> Vec<u8> {
        entry(NOT_UTF8.as_bytes(), text.as_bytes())
    }

    const MESSAGE_ID: u16 = 1 << 7;
    const HEADERS: u16 = 1 << 13;
    const TYPE: u16 = 1 << 5;

    #[test]
    fn valid_messages_are_unchanged() {
        let properties = [long(&entry(b"name", b"\xff")), short("é".as_bytes())].concat();
        let frames = [deliver(b"key"), header(HEADERS | MESSAGE_ID, &properties), body(b"\xff\xff")];
        check(&frames, &frames);
    }

    #[test]
    fn invalid_strings_are_listed_in_a_header() {
        let expected = [long(&annotation("message_id 452dff")), short(b"E-?")].concat();
        check(
            &[deliver(b"key"), header(MESSAGE_ID, &short(b"E-\xff")), body(b"\xff")],
            &[deliver(b"key"), header(HEADERS | MESSAGE_ID, &expected), body(b"\xff")],
        );
    }

    #[test]
    fn other_properties_are_preserved() {
        let table = [entry(b"n\xe9", b"\xff"), entry(b"name", b"1")].concat();
        let given = [long(&table), short(b"E-1"), short(b"\xc3")].concat();
        let table =
            [entry(b"n?", b"\xff"), entry(b"name", b"1"), annotation("header 6ee9, type c3")].concat();
        let expected = [long(&table), short(b"E-1"), short(b"?")].concat();
        let flags = HEADERS | MESSAGE_ID | TYPE;
        check(&[header(flags, &given)], &[header(flags, &expected)]);
    }

    #[test]
    fn an_invalid_routing_key_marks_only_its_own_message() {
        let plain = header(MESSAGE_ID, &short(b"E-1"));
        let annotated = [long(&annotation("routing_key 6bff")), short(b"E-1")].concat();
        let annotated = header(HEADERS | MESSAGE_ID, &annotated);
        check(
            &[deliver(b"k\xff"), plain.clone(), deliver(b"key"), plain.clone()],
            &[deliver(b"k?"), annotated, deliver(b"key"), plain],
        );
    }

    #[test]
    fn frames_stay_within_the_negotiated_size() {
        let table = entry(b"large", &[b'x'; 4030]);
        let given = header(HEADERS | MESSAGE_ID, &[long(&table), short(b"E-\xff")].concat());
        let out = passed(8192, std::slice::from_ref(&given), 1000);
        assert!(out.len() > given.len());
        let out = passed(4096, &[given], 1000);
        let text = "message_id 452dff; left out for want of room: its headers";
        let expected = header(HEADERS | MESSAGE_ID, &[long(&annotation(text)), short(b"E-?")].concat());
        assert!(out == expected, "{} bytes", out.len());
    }

    /// A table (`F`) or an array (`A`) of `levels` levels, without its own type tag.
    fn nested(tag: u8, levels: usize) -> Vec<u8> {
        let name = if tag == b'F' { short(b"a") } else { Vec::new() };
        (1..levels).fold(long(b""), |inner, _| long(&[&name[..], &[tag], &inner].concat()))
    }

    fn with_deep_header(tag: u8, value: &[u8], last: &[u8]) -> Vec<u8> {
        let table = [&entry(b"before", b"1"), &short(b"deep"), &[tag][..], value, last].concat();
        header(HEADERS | MESSAGE_ID, &[long(&table), short(b"E-1")].concat())
    }

    const TOO_DEEP: &str = r#"too deep: the header "deep" has more than 63 levels"#;

    #[test]
    fn a_header_of_more_than_63_levels_becomes_a_byte_array() {
        let after = entry(b"after", b"2");
        for tag in *b"FA" {
            let at_limit = [with_deep_header(tag, &nested(tag, 63), &after)];
            check(&at_limit, &at_limit);
            for levels in [64, 1000] {
                let (value, annotated) =
                    (nested(tag, levels), [after.clone(), annotation(TOO_DEEP)].concat());
                check(
                    &[with_deep_header(tag, &value, &after)],
                    &[with_deep_header(b'x', &value, &annotated)],
                );
            }
        }
    }

    #[test]
    fn invalid_text_is_replaced_beside_a_deep_header_but_not_inside_it() {
        let value = long(&[short(b"\xfe"), vec![b'A'], nested(b'A', 63)].concat());
        let annotated = [entry(b"n?", b""), annotation(&format!("header 6eff; {TOO_DEEP}"))].concat();
        check(
            &[with_deep_header(b'F', &value, &entry(b"n\xff", b""))],
            &[with_deep_header(b'x', &value, &annotated)],
        );
    }

    #[test]
    fn a_deep_header_that_fills_the_frame_is_left_out() {
        let out = passed(4096, &[with_deep_header(b'A', &nested(b'A', 805), b"")], 1000);
        let text = format!("{TOO_DEEP}; left out for want of room: its headers");
        assert_eq!(out, header(HEADERS | MESSAGE_ID, &[long(&annotation(&text)), short(b"E-1")].concat()));
    }

    proptest! {
        #[test]
        fn arbitrary_payloads_do_not_corrupt_the_next_frame(bytes: Vec<u8>, kind in 1u8..4, start in 0usize..4, piece in 1usize..20) {
            let starts: [&[u8]; 4] = [b"", &[0, 60, 0, 60], &[0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0], &[0, 60, 0, 71]];
            let next = body(b"next");
            let out = passed(4096, &[frame(kind, &[starts[start], &bytes].concat()), next.clone()], piece);
            prop_assert!(out.ends_with(&next));
            prop_assert!(out.len() <= 4096 + next.len());
        }
    }
}
