//! Decodes pgoutput protocol version 1 (PostgreSQL manual, "Logical Replication Message Formats").
//!
//! Invalid input produces an error, never a panic, and values are borrowed from the frame. Names are kept as
//! bytes, because a `SQL_ASCII` database can contain invalid UTF-8.

use bytes::Bytes;
use smallvec::SmallVec;

use super::frame::Frame;
use super::lsn::Lsn;
use super::omitted::Omitted;

/// One message, borrowed from its frame.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "the value is matched immediately and never stored")]
pub(crate) enum Decoded<'a> {
    /// `B`
    Begin { commit_lsn: Lsn, committed_us: i64, xid: u32 },
    /// `C`
    Commit { commit_lsn: Lsn, end_lsn: Lsn, committed_us: i64 },
    /// `O`: the transaction came from another server.
    Origin { commit_lsn: Lsn, name: &'a [u8] },
    /// `R`: comes before the first row of a relation in a session, and again after DDL.
    Relation(RelationMessage<'a>),
    /// `Y`: names a column type that is not built in; for a domain, its base type's name.
    Type { id: u32, schema: &'a [u8], name: &'a [u8] },
    /// `I`
    Insert { relation: u32, new: Tuple<'a> },
    /// `U`
    Update { relation: u32, old: Option<Tuple<'a>>, new: Tuple<'a> },
    /// `D`
    Delete { relation: u32, old: Tuple<'a> },
    /// `T`
    Truncate { relations: Vec<u32>, cascade: bool, restart_identity: bool },
    /// `M`: `pg_logical_emit_message`.
    Message { transactional: bool, lsn: Lsn, prefix: &'a [u8], content: &'a [u8] },
    /// `M`, with a content that the source has left out.
    OmittedMessage { transactional: bool, prefix: &'a [u8], content: Omitted },
    /// Any other message type. Its content is not read.
    Unknown(u8),
}

/// A relation's name and columns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RelationMessage<'a> {
    pub(crate) id: u32,
    /// Empty for `pg_catalog`.
    pub(crate) schema: &'a [u8],
    pub(crate) name: &'a [u8],
    pub(crate) columns: Vec<Column<'a>>,
}

/// A column as its relation message describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Column<'a> {
    pub name: &'a [u8],
    pub type_id: u32,
}

/// A row's values in column order. Up to 16 columns need no allocation.
pub(crate) type Tuple<'a> = SmallVec<Value<'a>, 16>;

/// One value of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Value<'a> {
    /// `n`
    Null,
    /// `u`: a TOAST value that an update did not change. The server does not send it.
    Unchanged,
    /// `t`: as the type's output function prints it.
    Text(&'a [u8]),
    /// `b`: only with `binary 'true'`, which we never ask for.
    Binary(&'a [u8]),
    /// `o`: the JSON of an [`Omitted`].
    Omitted(&'a [u8]),
    /// A text that is far too long for its purpose, which the mapping must not copy. It never comes from a frame.
    TooLong(&'a [u8]),
}

impl<'a> Value<'a> {
    /// Creates a value in text format. `None` represents SQL NULL.
    pub(crate) fn from_text(text: Option<&'a str>) -> Self {
        text.map_or(Value::Null, |text| Value::Text(text.as_bytes()))
    }
}

/// The input is not a valid pgoutput message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode a change: expected {what} at byte {at}")]
pub struct DecodeError {
    /// The field that was expected.
    pub what: &'static str,
    /// The offset in the frame.
    pub at: usize,
}

/// Turns one message into a frame. For a begin message, it also returns the transaction's id. A change is left undecoded
/// until the relay reads it.
pub fn decode_frame(message: Bytes) -> Result<(Frame, Option<u32>), DecodeError> {
    if matches!(message.first(), Some(b'B' | b'C' | b'M')) {
        match fields(&mut Reader::new(&message))? {
            Decoded::Begin { commit_lsn, committed_us, xid } => {
                return Ok((Frame::Begin { commit_lsn, committed_us }, Some(xid)));
            }
            Decoded::Commit { commit_lsn, end_lsn, .. } => {
                return Ok((Frame::Commit { commit_lsn, end_lsn }, None));
            }
            Decoded::Message { transactional, prefix, content, .. } => {
                let (prefix, content) = (message.slice_ref(prefix), message.slice_ref(content));
                return Ok((Frame::Message { transactional, prefix, content }, None));
            }
            _ => {}
        }
    }
    Ok((Frame::Change(message), None))
}

/// Decodes one message. Trailing bytes are an error.
pub(crate) fn decode(frame: &[u8]) -> Result<Decoded<'_>, DecodeError> {
    let mut reader = Reader::new(frame);
    let decoded = fields(&mut reader)?;
    if reader.remaining() > 0 && !matches!(decoded, Decoded::Unknown(_)) {
        return Err(reader.expected("end of message"));
    }
    Ok(decoded)
}

#[inline]
fn fields<'a>(reader: &mut Reader<'a>) -> Result<Decoded<'a>, DecodeError> {
    Ok(match reader.u8("message type")? {
        b'B' => {
            let commit_lsn = reader.lsn("commit LSN")?;
            let committed_us = reader.time()?;
            Decoded::Begin { commit_lsn, committed_us, xid: reader.u32("transaction id")? }
        }
        b'C' => {
            reader.u8("commit flags")?;
            let commit_lsn = reader.lsn("commit LSN")?;
            let end_lsn = reader.lsn("end LSN")?;
            Decoded::Commit { commit_lsn, end_lsn, committed_us: reader.time()? }
        }
        b'O' => Decoded::Origin {
            commit_lsn: reader.lsn("origin's commit LSN")?,
            name: reader.name("origin name")?,
        },
        b'R' => Decoded::Relation(relation(reader)?),
        b'Y' => Decoded::Type {
            id: reader.u32("type id")?,
            schema: reader.name("type schema")?,
            name: reader.name("type name")?,
        },
        b'I' => {
            let relation = reader.u32("relation id")?;
            reader.type_byte(b'N', "type byte N of a new row")?;
            Decoded::Insert { relation, new: tuple(reader)? }
        }
        b'U' => {
            let relation = reader.u32("relation id")?;
            let old = old_tuple(reader)?;
            reader.type_byte(b'N', "type byte K, O or N of a row")?;
            Decoded::Update { relation, old, new: tuple(reader)? }
        }
        b'D' => {
            let relation = reader.u32("relation id")?;
            let old = old_tuple(reader)?.ok_or_else(|| reader.expected("type byte K or O of an old row"))?;
            Decoded::Delete { relation, old }
        }
        b'T' => truncate(reader)?,
        b'M' => {
            let flags = reader.u8("message flags")?;
            let transactional = flags & 1 == 1;
            let lsn = reader.lsn("message LSN")?;
            let prefix = reader.name("message prefix")?;
            let length = reader.length("content length")?;
            let content = reader.bytes(length, "content")?;
            match (flags & Omitted::MESSAGE_FLAG != 0).then_some(content).and_then(Omitted::decode) {
                Some(content) => Decoded::OmittedMessage { transactional, prefix, content },
                None => Decoded::Message { transactional, lsn, prefix, content },
            }
        }
        type_byte => Decoded::Unknown(type_byte),
    })
}

fn relation<'a>(reader: &mut Reader<'a>) -> Result<RelationMessage<'a>, DecodeError> {
    let id = reader.u32("relation id")?;
    let schema = reader.name("relation schema")?;
    let name = reader.name("relation name")?;
    reader.u8("replica identity")?;
    let count = reader.u16("number of columns")?;
    let mut columns = Vec::with_capacity(usize::from(count).min(reader.remaining()));
    for _ in 0..count {
        reader.u8("column flags")?;
        let name = reader.name("column name")?;
        let type_id = reader.u32("column type")?;
        reader.u32("column type modifier")?;
        columns.push(Column { name, type_id });
    }
    Ok(RelationMessage { id, schema, name, columns })
}

fn tuple<'a>(reader: &mut Reader<'a>) -> Result<Tuple<'a>, DecodeError> {
    let count = reader.u16("number of values")?;
    let mut values = Tuple::with_capacity(usize::from(count).min(reader.remaining()));
    for _ in 0..count {
        let at = reader.at;
        values.push(match reader.u8("type byte of a value")? {
            b'n' => Value::Null,
            b'u' => Value::Unchanged,
            type_byte @ (b't' | b'b') => {
                let length = reader.length("value length")?;
                let bytes = reader.bytes(length, "value")?;
                if type_byte == b't' { Value::Text(bytes) } else { Value::Binary(bytes) }
            }
            b'o' => {
                let length = reader.length("value length")?;
                let json = reader.bytes(length, "value")?;
                Omitted::decode(json).ok_or(DecodeError { what: "description of an omitted value", at })?;
                Value::Omitted(json)
            }
            _ => return Err(DecodeError { what: "type byte n, u, t or b of a value", at }),
        });
    }
    Ok(values)
}

/// Reads the old key (`K`) or the old row (`O`) of an update or delete, if there is one.
fn old_tuple<'a>(reader: &mut Reader<'a>) -> Result<Option<Tuple<'a>>, DecodeError> {
    if reader.skip(b'K') || reader.skip(b'O') { tuple(reader).map(Some) } else { Ok(None) }
}

fn truncate<'a>(reader: &mut Reader<'a>) -> Result<Decoded<'a>, DecodeError> {
    let count = reader.length("number of relations")?;
    let flags = reader.u8("truncate flags")?;
    let mut relations = Vec::with_capacity(count.min(reader.remaining() / 4));
    for _ in 0..count {
        relations.push(reader.u32("relation id")?);
    }
    Ok(Decoded::Truncate { relations, cascade: flags & 1 != 0, restart_identity: flags & 2 != 0 })
}

/// PostgreSQL's epoch, 2000-01-01, in microseconds since the Unix epoch.
const POSTGRES_EPOCH_US: i64 = 946_684_800_000_000;

/// Reads a frame from front to back.
pub(super) struct Reader<'a> {
    frame: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(frame: &'a [u8]) -> Self {
        Self { frame, at: 0 }
    }

    /// The bytes that have not been read.
    pub(super) fn rest(&self) -> &'a [u8] {
        self.frame.get(self.at..).unwrap_or_default()
    }

    pub(super) fn bytes(&mut self, count: usize, what: &'static str) -> Result<&'a [u8], DecodeError> {
        let rest = self.rest();
        let bytes = rest.get(..count).ok_or_else(|| self.expected(what))?;
        self.at += count;
        Ok(bytes)
    }

    fn array<const N: usize>(&mut self, what: &'static str) -> Result<[u8; N], DecodeError> {
        let rest = self.rest();
        let array = rest.first_chunk().ok_or_else(|| self.expected(what))?;
        self.at += N;
        Ok(*array)
    }

    pub(super) fn u8(&mut self, what: &'static str) -> Result<u8, DecodeError> {
        self.array(what).map(u8::from_be_bytes)
    }

    fn u16(&mut self, what: &'static str) -> Result<u16, DecodeError> {
        self.array(what).map(u16::from_be_bytes)
    }

    pub(super) fn u32(&mut self, what: &'static str) -> Result<u32, DecodeError> {
        self.array(what).map(u32::from_be_bytes)
    }

    fn lsn(&mut self, what: &'static str) -> Result<Lsn, DecodeError> {
        self.array(what).map(u64::from_be_bytes).map(Lsn)
    }

    fn time(&mut self) -> Result<i64, DecodeError> {
        let postgres_us = self.array("commit time").map(i64::from_be_bytes)?;
        Ok(postgres_us.saturating_add(POSTGRES_EPOCH_US))
    }

    /// A length or count: a signed 32-bit number on the wire that is never negative.
    fn length(&mut self, what: &'static str) -> Result<usize, DecodeError> {
        let at = self.at;
        let length = self.array(what).map(i32::from_be_bytes)?;
        usize::try_from(length).map_err(|_| DecodeError { what, at })
    }

    /// A string that ends with a zero byte.
    fn name(&mut self, what: &'static str) -> Result<&'a [u8], DecodeError> {
        let rest = self.rest();
        let length = rest.iter().position(|&b| b == 0).ok_or_else(|| self.expected(what))?;
        self.at += length + 1;
        Ok(&rest[..length])
    }

    fn type_byte(&mut self, type_byte: u8, what: &'static str) -> Result<(), DecodeError> {
        if self.skip(type_byte) { Ok(()) } else { Err(self.expected(what)) }
    }

    /// Consumes the next byte if it is `byte`.
    fn skip(&mut self, byte: u8) -> bool {
        let found = self.frame.get(self.at) == Some(&byte);
        self.at += usize::from(found);
        found
    }

    fn remaining(&self) -> usize {
        self.frame.len() - self.at
    }

    fn expected(&self, what: &'static str) -> DecodeError {
        DecodeError { what, at: self.at }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Covers only what the recorded corpus does not.
    #[test]
    fn errors_name_the_field_and_offset() {
        let check = |frame: &[u8], what: &'static str, at: usize| {
            assert_eq!(decode(frame), Err(DecodeError { what, at }), "{frame:?}");
        };
        check(b"", "message type", 0);
        check(b"I\0\0\0\x01O\0\0", "type byte N of a new row", 5);
        check(b"I\0\0\0\x01N\0\x01x", "type byte n, u, t or b of a value", 8);
        check(b"I\0\0\0\x01N\0\x01t\xff\xff\xff\xff", "value length", 9);
        check(b"I\0\0\0\x01N\0\x01t\x7f\xff\xff\xffabc", "value", 13);
        check(b"I\0\0\0\x01N\xff\xffn", "type byte of a value", 9);
        check(b"U\0\0\0\x01X\0\0", "type byte K, O or N of a row", 5);
        check(b"D\0\0\0\x01N\0\0", "type byte K or O of an old row", 5);
        check(b"T\xff\xff\xff\xff\0", "number of relations", 1);
        check(b"T\x7f\xff\xff\xff\0\0\0\0\x01", "relation id", 10);
        check(b"Y\0\0\0\x01name", "type schema", 5);
        check(b"Y\0\0\0\x01a\0b\0c", "end of message", 9);
    }

    #[test]
    fn unknown_message_types_are_not_errors() {
        for type_byte in (0..=u8::MAX).filter(|type_byte| !b"BCORYIUDTM".contains(type_byte)) {
            assert_eq!(decode(&[type_byte, 1, 2, 3]), Ok(Decoded::Unknown(type_byte)));
        }
    }

    #[test]
    fn values_are_slices_of_the_frame() {
        let frame = b"I\0\0\0\x07N\0\x04nut\0\0\0\x02abb\0\0\0\0";
        let new =
            SmallVec::from([Value::Null, Value::Unchanged, Value::Text(&frame[15..17]), Value::Binary(b"")]);
        assert_eq!(decode(frame), Ok(Decoded::Insert { relation: 7, new }));
    }

    #[test]
    fn times_are_converted_to_the_unix_epoch() {
        let check = |postgres_us: i64, expected| {
            let frame = [b"B", &[0; 8][..], &postgres_us.to_be_bytes(), &[0; 4]].concat();
            let begin = Decoded::Begin { commit_lsn: Lsn(0), committed_us: expected, xid: 0 };
            assert_eq!(decode(&frame), Ok(begin));
        };
        check(0, 946_684_800_000_000);
        check(-946_684_800_000_000, 0);
        check(i64::MAX, i64::MAX);
    }
}
