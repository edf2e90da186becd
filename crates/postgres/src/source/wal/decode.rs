//! Decodes the messages of a replication stream into the relay's frames.
//!
//! pgwire-replication parses the envelope of a message, and `postrider-relay` the pgoutput message inside it.

use bytes::Bytes;
use pgwire_replication::protocol::{ReplicationCopyData, parse_copy_data};
use postrider_relay::{Frame, Lsn, decode_frame};

use crate::connect::wire::WireError;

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
}

/// What a `CopyData` message contains.
pub(super) enum Content {
    Keepalive { wal_end: Lsn, reply_requested: bool },
    Pgoutput(Bytes),
}

/// Returns the content of a `CopyData` message, and the server's position according to it.
pub(super) fn open_envelope(body: Bytes) -> Result<(Content, Lsn), WireError> {
    Ok(match parse_copy_data(body)? {
        ReplicationCopyData::KeepAlive { wal_end, reply_requested, .. } => {
            (Content::Keepalive { wal_end: Lsn(wal_end.0), reply_requested }, Lsn(wal_end.0))
        }
        ReplicationCopyData::XLogData { wal_end, data, .. } => (Content::Pgoutput(data), Lsn(wal_end.0)),
    })
}

pub(super) fn decode(content: Content) -> Result<Received, WireError> {
    let (frame, xid) = match content {
        Content::Keepalive { wal_end, reply_requested } => {
            (Frame::Keepalive { wal_end, reply_requested }, None)
        }
        Content::Pgoutput(message) => {
            decode_frame(message).map_err(|_| WireError::connection("the server sent a truncated message"))?
        }
    };
    let begins = match (&frame, xid) {
        (&Frame::Begin { commit_lsn, .. }, Some(xid)) => Some(OpenTransaction { commit_lsn, xid }),
        _ => None,
    };
    Ok(Received { frame, begins })
}

#[cfg(test)]
mod tests {
    use pgwire_replication::protocol::PG_EPOCH_MICROS;

    use super::*;

    #[test]
    fn complete_messages_are_decoded_and_truncated_ones_are_errors() {
        let number = |value: u64| value.to_be_bytes().to_vec();
        let wal = |parts: &[&[u8]]| [b"w".to_vec(), number(1), number(9), number(0), parts.concat()].concat();
        let decode =
            |body| open_envelope(body).and_then(|(content, wal_end)| Ok((decode(content)?.frame, wal_end)));
        for (body, frame) in [
            (
                [b"k".to_vec(), number(9), number(0), vec![1]].concat(),
                Frame::Keepalive { wal_end: Lsn(9), reply_requested: true },
            ),
            (
                wal(&[b"B", &number(5), &number(2), &[0, 0, 0, 7]]),
                Frame::Begin { commit_lsn: Lsn(5), committed_us: PG_EPOCH_MICROS + 2 },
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
            assert_eq!(received, (frame, Lsn(9)));
            // An empty pgoutput message is left to the relay's decoder.
            for length in (0..body.len()).filter(|&length| length != wal(&[]).len()) {
                assert!(decode(body[..length].to_vec().into()).is_err(), "{length} bytes of {body:?}");
            }
        }
    }
}
