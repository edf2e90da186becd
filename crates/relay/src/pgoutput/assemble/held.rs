//! The changes of the open streamed transactions, within one memory limit.
//!
//! When the limit is reached, the largest transaction is forgotten. That has no consequence unless it commits, and it also
//! disposes of a transaction that a crash has ended without an abort message.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

/// What a change or a transaction costs in addition to its message. A growing queue can be half empty.
const OVERHEAD_BYTES: usize = 2 * size_of::<Change>();
/// How many of the latest counted rows are compared with a new one. A job rarely alternates between more tables.
const COMPARED_ROWS: usize = 16;

/// A message in the format of protocol 1.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) message: Bytes,
    /// The relation message that describes an inserted row.
    pub(super) relation: Option<Bytes>,
    /// `None` if the top-level transaction has made the change.
    pub(super) subtransaction: Option<u32>,
    /// How many equal messages follow this one.
    pub(super) repeats: u64,
}

impl Change {
    pub(super) fn new(message: Bytes) -> Self {
        Self { message, relation: None, subtransaction: None, repeats: 0 }
    }
}

#[derive(Debug, Default)]
struct Transaction {
    changes: VecDeque<Change>,
    /// How many changes at the end of the queue are rows that are only counted.
    counted: usize,
    bytes: usize,
    /// The blocks since the latest rollback of a savepoint, if there was one.
    blocks_after_rollback: Option<u64>,
}

#[derive(Debug)]
pub(super) struct OpenTransactions {
    by_xid: BTreeMap<u32, Transaction>,
    bytes: usize,
    bytes_max: usize,
}

impl OpenTransactions {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { by_xid: BTreeMap::new(), bytes: 0, bytes_max }
    }

    /// Starts to hold a transaction. Returns false if it is held already.
    pub(super) fn begin(&mut self, xid: u32) -> bool {
        if self.by_xid.contains_key(&xid) {
            return false;
        }
        self.by_xid.insert(xid, Transaction::default());
        self.reserve(xid, 0);
        true
    }

    /// Makes room for a message of this length. Returns whether the transaction is still held.
    pub(super) fn reserve(&mut self, xid: u32, length: usize) -> bool {
        let Some(transaction) = self.by_xid.get_mut(&xid) else { return false };
        transaction.bytes += length + OVERHEAD_BYTES;
        self.bytes += length + OVERHEAD_BYTES;
        // The largest transaction has at least as many bytes as were just added.
        if self.bytes > self.bytes_max
            && let Some((&largest, _)) = self.by_xid.iter().max_by_key(|(_, transaction)| transaction.bytes)
        {
            self.remove(largest);
            return largest != xid;
        }
        true
    }

    /// Appends a change for which [`Self::reserve`] has made room.
    pub(super) fn push(&mut self, xid: u32, change: Change) {
        let transaction = self.by_xid.get_mut(&xid).expect("the transaction is held");
        transaction.changes.push_back(change);
        transaction.counted = 0;
    }

    /// Appends a row without values. It takes no memory if an equal row has been appended since the last event.
    pub(super) fn count(&mut self, xid: u32, row: Change) {
        let Some(Transaction { changes, counted, .. }) = self.by_xid.get_mut(&xid) else { return };
        let mut latest = changes.iter_mut().rev().take(COMPARED_ROWS.min(*counted));
        if let Some(equal) =
            latest.find(|it| it.message == row.message && it.subtransaction == row.subtransaction)
        {
            equal.repeats += 1;
        } else if self.reserve(xid, row.message.len()) {
            let transaction = self.by_xid.get_mut(&xid).expect("the transaction is held");
            transaction.changes.push_back(row);
            transaction.counted += 1;
        }
    }

    /// Notes that the server has announced the rollback of a savepoint.
    pub(super) fn note_rollback(&mut self, xid: u32) {
        if let Some(transaction) = self.by_xid.get_mut(&xid) {
            transaction.blocks_after_rollback = Some(0);
        }
    }

    /// Counts a block. Returns how many earlier ones have followed the latest rollback, if there was one.
    pub(super) fn count_block(&mut self, xid: u32) -> Option<u64> {
        let blocks = self.by_xid.get_mut(&xid)?.blocks_after_rollback.as_mut()?;
        Some(std::mem::replace(blocks, *blocks + 1))
    }

    /// Forgets a transaction. Returns its changes if it was held.
    pub(super) fn remove(&mut self, xid: u32) -> Option<VecDeque<Change>> {
        let transaction = self.by_xid.remove(&xid)?;
        self.bytes -= transaction.bytes;
        Some(transaction.changes)
    }
}
