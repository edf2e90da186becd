//! The changes of the open streamed transactions, and the memory that they take.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

/// What a change costs in addition to its message. A growing queue can be half empty.
const OVERHEAD_BYTES: usize = 2 * size_of::<Change>();

/// A message in the format of protocol 1.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) message: Bytes,
    /// The relation message that describes an inserted row.
    pub(super) relation: Option<Bytes>,
    /// `None` if the top-level transaction has made the change.
    pub(super) subtransaction: Option<u32>,
}

impl Change {
    pub(super) fn new(message: Bytes) -> Self {
        Self { message, relation: None, subtransaction: None }
    }
}

#[derive(Debug, Default)]
struct Transaction {
    changes: VecDeque<Change>,
    bytes: usize,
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
        true
    }

    /// Appends a change, unless the transaction has been forgotten.
    pub(super) fn push(&mut self, xid: u32, change: Change) {
        let Some(transaction) = self.by_xid.get_mut(&xid) else { return };
        let bytes = change.message.len() + OVERHEAD_BYTES;
        transaction.changes.push_back(change);
        transaction.bytes += bytes;
        self.bytes += bytes;
    }

    pub(super) fn is_over_limit(&self) -> bool {
        self.bytes > self.bytes_max
    }

    pub(super) fn xids(&self) -> impl Iterator<Item = u32> {
        self.by_xid.keys().copied()
    }

    /// Forgets a transaction. Returns its changes if it was held.
    pub(super) fn remove(&mut self, xid: u32) -> Option<VecDeque<Change>> {
        let transaction = self.by_xid.remove(&xid)?;
        self.bytes -= transaction.bytes;
        Some(transaction.changes)
    }
}
