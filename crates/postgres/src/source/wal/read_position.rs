//! Records how far the stream has been passed on to the state machine.

use postrider_relay::{Frame, Lsn};

use crate::source::wal::decode::{OpenTransaction, Received};

/// What the frames so far say about the stream's position.
#[derive(Default)]
pub(super) struct ReadPosition {
    /// The transaction being received.
    open: Option<OpenTransaction>,
    /// Every transaction that committed below this position has been read.
    read: Lsn,
    /// The commit position of the last transaction that has begun to arrive.
    last_commit: Option<Lsn>,
    /// The same, among the transactions that may contain an event.
    last_event: Option<Lsn>,
    /// The OID of `postrider.acknowledgement` as the stream encodes it, if the publication includes that table.
    own_table: Option<[u8; 4]>,
}

impl ReadPosition {
    pub(super) fn new(start: Lsn) -> Self {
        Self { read: start, ..Self::default() }
    }

    /// Notes which transaction is being received.
    pub(super) fn track(&mut self, received: Received) -> Frame {
        if let Some(transaction) = received.begins {
            (self.open, self.last_commit) = (Some(transaction), Some(transaction.commit_lsn));
        }
        match &received.frame {
            Frame::Commit { end_lsn, .. } => (self.open, self.read) = (None, self.read.max(*end_lsn)),
            Frame::Keepalive { wal_end, .. } if self.open.is_none() => self.read = self.read.max(*wal_end),
            Frame::Message { transactional: true, .. } => self.last_event = self.last_commit,
            // A publication for all tables also sends the relay's own writes, which must not cause further ones.
            Frame::Change(change) => match change.split_first_chunk::<5>() {
                Some((&[b'R', oid @ ..], name)) if name.starts_with(b"postrider\0acknowledgement\0") => {
                    self.own_table = Some(oid);
                }
                Some((&[b'I', oid @ ..], _)) if Some(oid) != self.own_table => {
                    self.last_event = self.last_commit;
                }
                Some((&[b'M', flags, ..], _)) if flags & 1 == 1 => self.last_event = self.last_commit,
                _ => {}
            },
            _ => {}
        }
        received.frame
    }

    pub(super) fn open(&self) -> Option<OpenTransaction> {
        self.open
    }

    /// The position below which every transaction has been read, unless a transaction is being received.
    pub(super) fn between_transactions(&self) -> Option<Lsn> {
        self.open.is_none().then_some(self.read)
    }

    /// Whether a restart at `position` would read a transaction again.
    pub(super) fn has_transactions_after(&self, position: Lsn) -> bool {
        self.last_commit >= Some(position)
    }

    /// Whether a restart at `position` would read an insert or a logical message again.
    pub(super) fn has_events_after(&self, position: Lsn) -> bool {
        self.last_event >= Some(position)
    }
}
