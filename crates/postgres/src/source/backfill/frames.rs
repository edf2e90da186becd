//! Encodes rows read with SQL as pgoutput messages (PostgreSQL manual, "Logical Replication Message Formats").

use bytes::{BufMut, BytesMut};
use postrider_relay::Frame;

/// Encodes a Relation message. `names` holds the schema, the table and then the columns.
pub(crate) fn relation(outbox: u32, names: &[&[u8]], types: &[u32]) -> Frame {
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
pub(crate) fn insert(outbox: u32, cells: &[Option<&[u8]>]) -> Frame {
    let texts = cells.iter().flatten().map(|text| text.len());
    let mut out = BytesMut::with_capacity(8 + 5 * cells.len() + texts.sum::<usize>());
    out.put_u8(b'I');
    out.put_u32(outbox);
    out.put_u8(b'N');
    out.put_u16(count(cells.len()));
    for cell in cells {
        match cell {
            None => out.put_u8(b'n'),
            Some(text) => {
                out.put_u8(b't');
                out.put_u32(u32::try_from(text.len()).expect("a PostgreSQL value is at most 1 GiB"));
                out.put_slice(text);
            }
        }
    }
    Frame::Change(out.freeze())
}

fn count(columns: usize) -> u16 {
    u16::try_from(columns).expect("a table has at most 1,600 columns")
}

#[cfg(test)]
mod tests {
    use postrider_relay::{Change, Lsn, Mapper, MappingSettings, Position};

    use super::*;

    #[test]
    fn the_mapper_decodes_backfill_frames() {
        let position = Position { commit_lsn: Lsn(1), index: 0 };
        let mut mapper = Mapper::new(MappingSettings::default());
        let mut read = |frame: Frame| match frame {
            Frame::Change(bytes) => mapper.read(&bytes, position).expect("valid pgoutput"),
            other => panic!("expected a change, got {other:?}"),
        };
        let names = ["postrider", "outbox", "id", "aggregate_type", "aggregate_id", "event_type", "payload"];
        let relation = relation(7, &names.map(str::as_bytes), &[2950, 25, 25, 25, 17]);
        assert_eq!(read(relation), Change::Description);
        let cells = ["E-1", "order", "", "placed", "\\x00"].map(|text| Some(text.as_bytes()));
        let Change::Event(event) = read(insert(7, &cells)) else { panic!("expected an event") };
        assert_eq!((event.aggregate.parts(), event.message.body()), (("order", ""), &[0][..]));
        let Change::Refused(refused) = read(insert(7, &[None; 5])) else {
            panic!("expected an unmappable row")
        };
        assert_eq!(refused.detail, "the column aggregate_type is NULL");
    }
}
