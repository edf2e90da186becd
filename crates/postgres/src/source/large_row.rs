//! Builds the pgoutput message of a large row from pieces, and leaves out the values that exceed a limit.
//!
//! The relay quarantines such a row if its mapping needs one of those values. The database then copies the value.

use bytes::{BufMut as _, Bytes};
use postrider_relay::{Omitted, ValuePlace};

/// A value of this size is always kept, so that a large one cannot displace the row's id or aggregate.
const SHORT_BYTES: usize = 4096;
/// The type byte and the length of a value.
const VALUE_HEADER: usize = 5;

pub(super) struct LargeRow {
    /// The message so far. The caller writes whatever is not a value.
    pub(super) out: Vec<u8>,
    /// What remains of the limit.
    room: usize,
    /// The number of finished values.
    cells: usize,
    /// Where the open value begins in `out`.
    start: usize,
    /// The length of the open value so far.
    bytes: usize,
    /// False once the open value is known not to fit.
    is_kept: bool,
    has_omitted: bool,
}

impl LargeRow {
    /// Begins a message of about `expected` bytes, whose values may take `bytes_max`.
    pub(super) fn new(expected: usize, bytes_max: usize) -> Self {
        // Growing would copy the row. Memory that is never written costs nothing.
        let out = Vec::with_capacity(expected.min(bytes_max) + 16 * SHORT_BYTES);
        Self { out, room: bytes_max, cells: 0, start: 0, bytes: 0, is_kept: true, has_omitted: false }
    }

    /// Begins an Insert message with this many values.
    pub(super) fn begin_insert(&mut self, table: u32, cells: usize) {
        self.out.put_u8(b'I');
        self.out.put_u32(table);
        self.out.put_u8(b'N');
        self.out.put_u16(u16::try_from(cells).expect("a table has at most 1,600 columns"));
    }

    /// Adds a value that is only a type byte, such as `n` for NULL.
    pub(super) fn push_empty(&mut self, kind: u8) {
        self.out.put_u8(kind);
        self.cells += 1;
    }

    /// Begins a text of at least this length. Returns false if it will be left out.
    pub(super) fn begin_value(&mut self, at_least: usize) -> bool {
        (self.start, self.bytes, self.is_kept) = (self.out.len(), 0, self.fits(at_least));
        self.out.put_u8(b't');
        self.out.put_u32(0);
        self.is_kept
    }

    pub(super) fn append(&mut self, piece: &[u8]) {
        self.bytes += piece.len();
        self.is_kept &= self.fits(self.bytes);
        if self.is_kept {
            self.out.extend_from_slice(piece);
        }
    }

    /// Turns the open value into NULL.
    pub(super) fn end_null(&mut self) {
        self.out.truncate(self.start);
        self.push_empty(b'n');
    }

    /// Ends the open value. `place` is called if it is left out.
    pub(super) fn end_value(&mut self, place: impl FnOnce() -> ValuePlace) {
        if self.is_kept {
            let length = u32::try_from(self.bytes).expect("a PostgreSQL value is at most 1 GiB");
            self.out[self.start + 1..self.start + VALUE_HEADER].copy_from_slice(&length.to_be_bytes());
            self.room = self.room.saturating_sub(self.bytes);
        } else {
            self.out.truncate(self.start);
            self.out.put_u8(b'o');
            Omitted { cell: self.cells, bytes: self.bytes, place: place() }.encode(&mut self.out);
            self.has_omitted = true;
        }
        self.cells += 1;
    }

    pub(super) fn finish(mut self) -> Bytes {
        if self.has_omitted {
            self.out.shrink_to_fit();
        }
        self.out.into()
    }

    fn fits(&self, bytes: usize) -> bool {
        bytes <= self.room.max(SHORT_BYTES)
    }
}
