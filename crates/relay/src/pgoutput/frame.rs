//! The frames that an event source passes to the relay.

use bytes::Bytes;

use super::lsn::Lsn;

/// One message of the logical replication stream (PostgreSQL manual, "Streaming Replication
/// Protocol" and "Logical Replication Message Formats").
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// This many rows of the open transaction are omitted, and later rows keep their positions. A replication
    /// slot never omits rows.
    Skip(u32),
    /// A transaction begins; all its changes follow before its [`Frame::Commit`].
    Begin {
        /// The position of the transaction's commit record, known from the start.
        commit_lsn: Lsn,
        /// When it was committed, microseconds since the Unix epoch.
        committed_us: i64,
    },
    /// Any pgoutput message that is not begin, commit or logical message, undecoded.
    Change(Bytes),
    /// A logical decoding message (`pg_logical_emit_message`): an event only if it is transactional and of the
    /// configured prefix.
    Message {
        /// Whether it belongs to the open transaction.
        transactional: bool,
        /// The prefix given by the application.
        prefix: Bytes,
        /// The content given by the application.
        content: Bytes,
    },
    /// The open transaction is complete.
    Commit {
        /// The position of the commit record.
        commit_lsn: Lsn,
        /// The end of the commit record. This is the position to acknowledge.
        end_lsn: Lsn,
    },
    /// A primary keepalive message.
    Keepalive {
        /// The position up to which the server has sent.
        wal_end: Lsn,
        /// The server requested an immediate reply. The replication client has already sent it.
        reply_requested: bool,
    },
}
