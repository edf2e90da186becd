//! Finds what lapin cannot read in a content header (AMQP 0-9-1, section 4.2.6.1), and adds the [`NOT_UTF8`] header.

use std::ops::Range;

/// The header added to a message that contained invalid UTF-8. It lists each affected field with its original
/// bytes in hexadecimal: `message_id 452dff, routing_key ff`. It also names each header that was nested too deeply.
pub const NOT_UTF8: &str = "postrider_not_utf8";

/// The offset of the property flags, which follow the class, weight and body size.
const FLAGS: usize = 2 + 2 + 8;
/// The flag of the `headers` property.
const HEADERS: u16 = 1 << 13;

/// The properties in flag order. `s` is a short string, `t` a table, and a number a fixed size in bytes.
const PROPERTIES: [(&str, u8); 14] = [
    ("content_type", b's'),
    ("content_encoding", b's'),
    ("header", b't'),
    ("delivery_mode", 1),
    ("priority", 1),
    ("correlation_id", b's'),
    ("reply_to", b's'),
    ("expiration", b's'),
    ("message_id", b's'),
    ("timestamp", 8),
    ("type", b's'),
    ("user_id", b's'),
    ("app_id", b's'),
    ("cluster_id", b's'),
];

/// How many levels of tables and arrays a header may have. lapin reads 64, including the table of headers.
const DEPTH_MAX: u8 = 63;

/// Begins the part of the [`NOT_UTF8`] header that names the headers with more than [`DEPTH_MAX`] levels.
const TOO_DEEP: &str = "too deep: ";

/// Turns the value of the [`NOT_UTF8`] header into the text of an error.
pub fn describe_alteration(annotation: &str) -> String {
    if annotation.starts_with(TOO_DEEP) {
        annotation.to_owned()
    } else {
        format!("not UTF-8, in hexadecimal digits: {annotation}")
    }
}

/// A field that is not valid UTF-8, with its original bytes.
pub(crate) struct InvalidString {
    pub(crate) name: &'static str,
    pub(crate) bytes: Vec<u8>,
}

/// The places in a content header that may have to be rewritten.
#[derive(Default)]
pub(crate) struct Inspection {
    /// The name and location of every short string, except for those inside a deep header.
    pub(crate) short_strings: Vec<(&'static str, Range<usize>)>,
    /// The location of the name of each header with more than [`DEPTH_MAX`] levels. Its type tag follows the name.
    pub(crate) deep_headers: Vec<Range<usize>>,
}

/// Returns `None` if the payload is malformed.
pub(crate) fn inspect(payload: &[u8]) -> Option<Inspection> {
    let mut found = Inspection::default();
    let mut cursor = Cursor::new(payload);
    cursor.skip(FLAGS)?;
    let flags = cursor.u16()?;
    for (position, (name, kind)) in PROPERTIES.into_iter().enumerate() {
        if flags & (1 << (15 - position)) == 0 {
            continue;
        }
        match kind {
            b's' => found.short_strings.push((name, cursor.short()?)),
            b't' => cursor.headers(name, &mut found)?,
            size => cursor.skip(size.into())?,
        }
    }
    (cursor.at == payload.len()).then_some(found)
}

/// Returns the value of the [`NOT_UTF8`] header, or `None` if the message is unchanged. It contains only ASCII.
pub(crate) fn annotation(invalid: &[InvalidString], deep_headers: &[&[u8]]) -> Option<String> {
    let fields: Vec<_> =
        invalid.iter().map(|field| format!("{} {}", field.name, hex::encode(&field.bytes))).collect();
    let deep = deep_headers.iter().map(|name| {
        format!("{TOO_DEEP}the header \"{}\" has more than {DEPTH_MAX} levels", name.escape_ascii())
    });
    let parts: Vec<_> = (!fields.is_empty()).then(|| fields.join(", ")).into_iter().chain(deep).collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// Returns the payload with `text` added as the [`NOT_UTF8`] header. If the result would exceed `size_max` bytes, that
/// header replaces the message's other headers.
pub(crate) fn annotate(payload: &[u8], mut text: String, size_max: usize) -> Option<Vec<u8>> {
    let table = table(payload)?;
    let own = payload.get(table.start + 4..table.end).unwrap_or_default();
    let before = &payload[..table.start];
    let after = &payload[table.end..];
    let headers = [own, &entry(&text)].concat();
    let free = size_max.checked_sub(before.len() + 4 + after.len())?;
    let headers = if headers.len() <= free {
        headers
    } else {
        let why = if own.is_empty() { "" } else { "; left out for want of room: its headers" };
        text.truncate(free.checked_sub(entry(why).len())?);
        entry(&(text + why))
    };
    let length = u32::try_from(headers.len()).ok()?.to_be_bytes();
    let mut annotated = [before, &length, &headers, after].concat();
    let flags = u16::from_be_bytes([payload[FLAGS], payload[FLAGS + 1]]) | HEADERS;
    annotated[FLAGS..FLAGS + 2].copy_from_slice(&flags.to_be_bytes());
    Some(annotated)
}

/// Encodes the [`NOT_UTF8`] table entry.
fn entry(text: &str) -> Vec<u8> {
    let name = u8::try_from(NOT_UTF8.len()).expect("a short name");
    let length = u32::try_from(text.len()).expect("no longer than a frame");
    [&[name][..], NOT_UTF8.as_bytes(), b"S", &length.to_be_bytes(), text.as_bytes()].concat()
}

/// Returns the location of the header table including its length prefix, or an empty range where it would be.
fn table(payload: &[u8]) -> Option<Range<usize>> {
    let mut cursor = Cursor::new(payload);
    cursor.skip(FLAGS)?;
    let flags = cursor.u16()?;
    for position in 0..2 {
        if flags & (1 << (15 - position)) != 0 {
            cursor.short()?;
        }
    }
    let start = cursor.at;
    if flags & HEADERS != 0 {
        cursor.long()?;
    }
    Some(start..cursor.at)
}

/// A read position in a payload. Methods return `None` if the payload ends early.
pub(crate) struct Cursor<'a> {
    payload: &'a [u8],
    at: usize,
}

impl<'a> Cursor<'a> {
    pub(crate) fn new(payload: &'a [u8]) -> Self {
        Self { payload, at: 0 }
    }

    fn take(&mut self, size: usize) -> Option<Range<usize>> {
        let end = self.at.checked_add(size).filter(|end| *end <= self.payload.len())?;
        let taken = self.at..end;
        self.at = end;
        Some(taken)
    }

    fn bytes<const N: usize>(&mut self) -> Option<[u8; N]> {
        let taken = self.take(N)?;
        self.payload[taken].try_into().ok()
    }

    pub(crate) fn skip(&mut self, size: usize) -> Option<()> {
        self.take(size).map(drop)
    }

    pub(crate) fn u16(&mut self) -> Option<u16> {
        self.bytes().map(u16::from_be_bytes)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.bytes().map(u32::from_be_bytes)
    }

    /// Reads a short string and returns the location of its content.
    pub(crate) fn short(&mut self) -> Option<Range<usize>> {
        let [size] = self.bytes()?;
        self.take(size.into())
    }

    /// Reads a value with a 32-bit length prefix and returns the location of its content.
    fn long(&mut self) -> Option<Range<usize>> {
        let size = usize::try_from(self.u32()?).ok()?;
        self.take(size)
    }

    /// Reads the table of headers, and lists their names as short strings of `property`.
    fn headers(&mut self, property: &'static str, found: &mut Inspection) -> Option<()> {
        let end = self.end()?;
        while self.at < end {
            let name = self.short()?;
            let strings = &mut found.short_strings;
            strings.push((property, name.clone()));
            let known = strings.len();
            if self.value(DEPTH_MAX, &mut |text| strings.push((property, text))).is_none() {
                // The broker forwards only well-formed tables, so this value is too deep. Its length says where it ends.
                strings.truncate(known);
                self.at = name.end;
                let [b'A' | b'F'] = self.bytes()? else { return None };
                self.long()?;
                found.deep_headers.push(name);
            }
        }
        (self.at == end).then_some(())
    }

    /// Calls `found` for every field name in a table, including nested tables.
    fn table(&mut self, depth: u8, found: &mut dyn FnMut(Range<usize>)) -> Option<()> {
        let depth = depth.checked_sub(1)?;
        let end = self.end()?;
        while self.at < end {
            found(self.short()?);
            self.value(depth, found)?;
        }
        (self.at == end).then_some(())
    }

    fn array(&mut self, depth: u8, found: &mut dyn FnMut(Range<usize>)) -> Option<()> {
        let depth = depth.checked_sub(1)?;
        let end = self.end()?;
        while self.at < end {
            self.value(depth, found)?;
        }
        (self.at == end).then_some(())
    }

    /// Reads a 32-bit length prefix and returns the offset at which the value ends.
    fn end(&mut self) -> Option<usize> {
        let size = usize::try_from(self.u32()?).ok()?;
        self.at.checked_add(size)
    }

    /// Reads a type tag and its value: <https://www.rabbitmq.com/amqp-0-9-1-errata>, section 3.
    fn value(&mut self, depth: u8, found: &mut dyn FnMut(Range<usize>)) -> Option<()> {
        let [kind] = self.bytes()?;
        match kind {
            b'V' => Some(()),
            b't' | b'b' | b'B' => self.skip(1),
            b's' | b'u' | b'U' => self.skip(2),
            b'I' | b'i' | b'f' => self.skip(4),
            b'D' => self.skip(5),
            b'L' | b'l' | b'd' | b'T' => self.skip(8),
            b'S' | b'x' => self.long().map(drop),
            b'A' => self.array(depth, found),
            b'F' => self.table(depth, found),
            _ => None,
        }
    }
}
