//! Decodes the messages of a replication stream into the relay's frames, and encodes status updates (PostgreSQL
//! manual, "Streaming Replication Protocol" and "Logical Replication Message Formats").

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use postrider_relay::{Frame, Lsn};

use crate::connect::wire::{WireError, take};

/// PostgreSQL's epoch (2000-01-01) in microseconds since the Unix epoch.
const POSTGRES_EPOCH_US: i64 = 946_684_800_000_000;

/// The transaction being received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OpenTransaction {
    pub(super) commit_lsn: Lsn,
    pub(super) xid: u32,
}

impl OpenTransaction {
    /// The lowest slot position that skips this transaction: one byte after the start of its commit record.
    pub(super) fn position_after_transaction(self) -> Lsn {
        Lsn(self.commit_lsn.0 + 1)
    }
}

/// One message of the stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Received {
    pub(super) frame: Frame,
    /// The transaction that this frame begins, if any.
    pub(super) begins: Option<OpenTransaction>,
    /// The server's position according to the message.
    pub(super) wal_end: Lsn,
}

/// Decodes the body of a `CopyData` message.
pub(super) fn decode(mut body: Bytes) -> Result<Received, WireError> {
    match body.try_get_u8()? {
        b'k' => {
            let (wal_end, _sent_at) = (Lsn(body.try_get_u64()?), body.try_get_i64()?);
            let frame = Frame::Keepalive { wal_end, reply_requested: body.try_get_u8()? != 0 };
            Ok(Received { frame, begins: None, wal_end })
        }
        b'w' => {
            let (_start, wal_end) = (body.try_get_u64()?, Lsn(body.try_get_u64()?));
            let _sent_at = body.try_get_i64()?;
            let (frame, begins) = decode_pgoutput(body)?;
            Ok(Received { frame, begins, wal_end })
        }
        kind => Err(WireError::connection(format!("the server sent the unknown stream message {kind:#04x}"))),
    }
}

fn decode_pgoutput(mut data: Bytes) -> Result<(Frame, Option<OpenTransaction>), WireError> {
    if !matches!(data.first(), Some(b'B' | b'C' | b'M')) {
        return Ok((Frame::Change(data), None));
    }
    Ok(match data.get_u8() {
        b'B' => {
            let commit_lsn = Lsn(data.try_get_u64()?);
            let committed_us = data.try_get_i64()?.saturating_add(POSTGRES_EPOCH_US);
            let begins = OpenTransaction { commit_lsn, xid: data.try_get_u32()? };
            (Frame::Begin { commit_lsn, committed_us }, Some(begins))
        }
        b'C' => {
            let _flags = data.try_get_u8()?;
            let (commit_lsn, end_lsn) = (Lsn(data.try_get_u64()?), Lsn(data.try_get_u64()?));
            let _committed_at = data.try_get_i64()?;
            (Frame::Commit { commit_lsn, end_lsn }, None)
        }
        _ => {
            let (transactional, _lsn) = (data.try_get_u8()? & 1 != 0, data.try_get_u64()?);
            let prefix = data.split_to(data.iter().take_while(|&&byte| byte != 0).count());
            let (_terminator, length) = (data.try_get_u8()?, data.try_get_u32()?);
            (Frame::Message { transactional, prefix, content: take(&mut data, length as usize)? }, None)
        }
    })
}

/// Appends a `CopyData` message that reports `position` as written, flushed and applied.
pub(super) fn encode_status_update(position: Lsn, out: &mut BytesMut) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    out.put_slice(b"d\0\0\0\x26r");
    for _ in 0..3 {
        out.put_u64(position.0);
    }
    out.put_i64(i64::try_from(now.as_micros()).unwrap_or(i64::MAX) - POSTGRES_EPOCH_US);
    // No reply is requested.
    out.put_u8(0);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn complete_messages_are_decoded_and_truncated_ones_are_errors() {
        let number = |value: u64| value.to_be_bytes().to_vec();
        let wal = |parts: &[&[u8]]| [b"w".to_vec(), number(1), number(9), number(0), parts.concat()].concat();
        for (body, frame) in [
            (
                [b"k".to_vec(), number(9), number(0), vec![1]].concat(),
                Frame::Keepalive { wal_end: Lsn(9), reply_requested: true },
            ),
            (
                wal(&[b"B", &number(5), &number(2), &[0, 0, 0, 7]]),
                Frame::Begin { commit_lsn: Lsn(5), committed_us: POSTGRES_EPOCH_US + 2 },
            ),
            (
                wal(&[b"C\0", &number(5), &number(6), &number(2)]),
                Frame::Commit { commit_lsn: Lsn(5), end_lsn: Lsn(6) },
            ),
            (
                wal(&[b"M\x01", &number(4), b"app\0\0\0\0\x02hi"]),
                Frame::Message { transactional: true, prefix: "app".into(), content: "hi".into() },
            ),
        ] {
            let received = decode(body.clone().into()).expect("a complete message");
            assert_eq!((received.frame, received.wal_end), (frame, Lsn(9)));
            // An empty pgoutput message is left to the relay's decoder.
            for length in (0..body.len()).filter(|&length| length != wal(&[]).len()) {
                assert!(decode(body[..length].to_vec().into()).is_err(), "{length} bytes of {body:?}");
            }
        }
    }
}
