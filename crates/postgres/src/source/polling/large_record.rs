//! Turns the text form of a large row into an Insert message while it arrives in pieces.

use postrider_relay::{Frame, ValuePlace};

use crate::source::large_row::LargeRow;

/// What the previous byte was.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// Nothing has been read.
    Start,
    Unquoted,
    Quoted,
    /// A backslash inside quotes. PostgreSQL quotes every field that has one.
    Backslash,
    /// A quote inside quotes, which ends them unless another follows.
    Quote,
    /// The closing parenthesis.
    End,
}

pub(super) struct LargeRecord<'a> {
    message: LargeRow,
    /// The row's number in `postrider.captured`.
    seq: i64,
    /// The indexes of the fields that are not part of the message.
    generated: &'a [usize],
    state: State,
    /// The index of the open field.
    field: usize,
    /// The offset of the open field.
    start: usize,
    /// The number of bytes read.
    offset: usize,
}

impl<'a> LargeRecord<'a> {
    /// `message` has the header of the Insert message.
    pub(super) fn new(message: LargeRow, seq: i64, generated: &'a [usize]) -> Self {
        Self { message, seq, generated, state: State::Start, field: 0, start: 0, offset: 0 }
    }

    pub(super) fn read(&mut self, mut piece: &[u8]) {
        while let Some(&byte) = piece.first() {
            let mut count = 1;
            self.state = match (self.state, byte) {
                (State::End, _) => return,
                (State::Start, _) => self.begin_field(),
                (State::Backslash, _) | (State::Quote, b'"') => {
                    self.append(&[byte]);
                    State::Quoted
                }
                (State::Quoted, b'\\') => State::Backslash,
                (State::Quoted, b'"') => State::Quote,
                (State::Unquoted, b'"') => State::Quoted,
                (State::Unquoted | State::Quote, b',' | b')') => {
                    self.end_field();
                    if byte == b',' { self.begin_field() } else { State::End }
                }
                (state, _) => {
                    let stops = if state == State::Quoted { *b"\"\\" } else { *b",)" };
                    count = piece
                        .iter()
                        .position(|&byte| byte == stops[0] || byte == stops[1])
                        .unwrap_or(piece.len());
                    self.append(&piece[..count]);
                    state
                }
            };
            (piece, self.offset) = (&piece[count..], self.offset + count);
        }
    }

    /// Returns `None` if the record is incomplete.
    pub(super) fn finish(self) -> Option<Frame> {
        (self.state == State::End).then(|| Frame::Change(self.message.finish()))
    }

    fn is_sent(&self) -> bool {
        !self.generated.contains(&self.field)
    }

    /// Begins a field after the current byte.
    fn begin_field(&mut self) -> State {
        self.start = self.offset + 1;
        if self.is_sent() {
            self.message.begin_value(0);
        }
        State::Unquoted
    }

    fn append(&mut self, text: &[u8]) {
        if self.is_sent() {
            self.message.append(text);
        }
    }

    fn end_field(&mut self) {
        let (seq, quotes) = (self.seq, usize::from(self.state == State::Quote));
        let (start, end) = (self.start + quotes, self.offset - quotes);
        if self.is_sent() && self.start == self.offset {
            self.message.end_null();
        } else if self.is_sent() {
            self.message.end_value(|| ValuePlace::Captured { seq, start, end });
        }
        self.field += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::backfill::frames;

    #[test]
    fn the_message_does_not_depend_on_where_the_pieces_end() {
        let record = br#"(a,,"","b ""c"", (\\)",generated,"""",)"#;
        let cells: [Option<&[u8]>; 6] =
            [Some(b"a"), None, Some(b""), Some(br#"b "c", (\)"#), Some(b"\""), None];
        for size in 1..=record.len() {
            let mut message = LargeRow::new(0, usize::MAX);
            message.begin_insert(7, cells.len());
            let mut parser = LargeRecord::new(message, 1, &[4]);
            record.chunks(size).for_each(|piece| parser.read(piece));
            assert_eq!(parser.finish(), Some(frames::insert(7, &cells)), "{size}");
        }
    }
}
