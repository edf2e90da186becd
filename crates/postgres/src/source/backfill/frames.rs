//! Encodes rows read with SQL as pgoutput messages (PostgreSQL manual, "Logical Replication Message Formats").

use bytes::{BufMut, BytesMut};
use postrider_relay::{Frame, Omitted, ValuePlace};

/// Encodes a row of `postrider.existing`, which describes either a table or one of its rows.
pub(crate) fn of_copy(row: &tokio_postgres::Row) -> Frame {
    match row.get::<_, Option<Vec<u32>>>("types") {
        Some(types) => relation(row.get("outbox"), &row.get::<_, Vec<&[u8]>>("cells"), &types),
        None => insert(row.get("outbox"), &row.get::<_, Vec<Option<&[u8]>>>("cells")),
    }
}

/// Encodes a Relation message. `names` holds the schema, the table and then the columns.
pub fn relation(outbox: u32, names: &[&[u8]], types: &[u32]) -> Frame {
    let mut out = BytesMut::new();
    let text = |out: &mut BytesMut, text: &[u8]| {
        out.put_slice(text);
        out.put_u8(0);
    };
    let (relation, columns) = names.split_at(2.min(names.len()));
    out.put_u8(b'R');
    out.put_u32(outbox);
    for name in relation {
        text(&mut out, name);
    }
    out.put_u8(b'd');
    out.put_u16(count(columns.len()));
    for (name, type_id) in columns.iter().zip(types) {
        out.put_u8(0);
        text(&mut out, name);
        out.put_u32(*type_id);
        out.put_i32(-1);
    }
    Frame::Change(out.freeze())
}

/// Encodes an Insert message.
pub fn insert(outbox: u32, cells: &[Option<&[u8]>]) -> Frame {
    let texts = cells.iter().flatten().map(|text| text.len());
    let mut message = Insert::new(outbox, cells.len(), texts.sum());
    for cell in cells {
        match cell.and_then(omitted_bytes) {
            Some(bytes) => message.push_omitted(bytes),
            None => message.push(|out| cell.inspect(|text| out.extend_from_slice(text)).is_some()),
        }
    }
    message.finish()
}

/// The length of the value that `cell` stands for, if [`crate::outbox_table::Outbox::bounded_bytes`] has left it out.
pub fn omitted_bytes(cell: &[u8]) -> Option<usize> {
    Some(u32::from_be_bytes(cell.strip_prefix(&[0])?.try_into().ok()?) as usize)
}

/// An Insert message whose cells are written in place, which saves a copy of a large row.
pub(crate) struct Insert {
    out: Vec<u8>,
    cells: usize,
}

impl Insert {
    /// The message starts with its type, the table, the tuple's type and the number of cells.
    const HEADER: usize = 8;

    /// Reserves room for `cells` values with `bytes` in total.
    pub(crate) fn new(outbox: u32, cells: usize, bytes: usize) -> Self {
        let mut out = Vec::with_capacity(Self::HEADER + 5 * cells + bytes);
        out.put_u8(b'I');
        out.put_u32(outbox);
        out.put_u8(b'N');
        out.put_u16(0);
        Self { out, cells: 0 }
    }

    /// Adds a cell. `write` appends its text, or returns false for NULL.
    pub(crate) fn push(&mut self, write: impl FnOnce(&mut Vec<u8>) -> bool) {
        let start = self.out.len();
        self.out.put_u8(b't');
        self.out.put_u32(0);
        let text = self.out.len();
        if write(&mut self.out) {
            let length = u32::try_from(self.out.len() - text).expect("a PostgreSQL value is at most 1 GiB");
            self.out[start + 1..text].copy_from_slice(&length.to_be_bytes());
        } else {
            self.out.truncate(start);
            self.out.put_u8(b'n');
        }
        self.cells += 1;
    }

    /// Adds a cell that a command has not read. A command never stores such a row, so the value needs no hash.
    fn push_omitted(&mut self, bytes: usize) {
        self.out.put_u8(b'o');
        Omitted { cell: self.cells, bytes, place: ValuePlace::Outbox { sha256: String::new() } }
            .encode(&mut self.out);
        self.cells += 1;
    }

    pub(crate) fn finish(mut self) -> Frame {
        self.out[Self::HEADER - 2..Self::HEADER].copy_from_slice(&count(self.cells).to_be_bytes());
        Frame::Change(self.out.into())
    }
}

fn count(columns: usize) -> u16 {
    u16::try_from(columns).expect("a table has at most 1,600 columns")
}

#[cfg(test)]
mod tests {
    use postrider_relay::{EventRow, Item, Lsn, Mapper, MappingSettings, Position};

    use super::*;

    #[test]
    fn the_mapper_decodes_backfill_frames() {
        let position = Position { commit_lsn: Lsn(1), index: 0 };
        let mut mapper = Mapper::new(MappingSettings::default());
        let mut read = |frame: Frame| match frame {
            Frame::Change(bytes) => mapper.map_change(&bytes, position).expect("valid pgoutput"),
            other => panic!("expected a change, got {other:?}"),
        };
        let names = ["postrider", "outbox", "id", "aggregate_type", "aggregate_id", "event_type", "payload"];
        let relation = relation(7, &names.map(str::as_bytes), &[2950, 25, 25, 25, 17]);
        assert_eq!(read(relation), Item::Description);
        let cells = ["E-1", "order", "", "placed", "\\x00"].map(|text| Some(text.as_bytes()));
        let Item::Event(EventRow { result: Ok(event), .. }) = read(insert(7, &cells)) else {
            panic!("expected an event")
        };
        assert_eq!((event.aggregate.parts(), event.message.body()), (("order", ""), &[0][..]));
        let Item::Event(EventRow { result: Err(refused), .. }) = read(insert(7, &[None; 5])) else {
            panic!("expected an unmappable row")
        };
        assert_eq!(refused.detail, "the column aggregate_type is NULL");
    }
}
