//! Turns the streamed transactions of pgoutput's protocol 2 into the messages that protocol 1 would have sent.
//!
//! With streaming, the server sends a large transaction in blocks while it is still open, instead of writing it to disk.
//! Blocks of several transactions alternate with each other and with ordinary transactions.

mod held;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use super::decode::{DecodeError, Decoded, Reader, decode};
use held::{Change, OpenTransactions};

/// Holds the changes of streamed transactions until they commit.
///
/// # Calling protocol
///
/// 1. Pass each message of one replication connection to [`on_message`](Self::on_message).
/// 2. If that returns a [`Question`], ask the server before passing another message.
/// 3. Call [`next_message`](Self::next_message) until it returns `None`.
///
/// After an error, discard the assembler, and read on with protocol 1 from the last transaction that it has returned.
#[derive(Debug)]
pub struct Assembler {
    /// The OIDs of the tables that a block may contain.
    tables: Vec<u32>,
    open: OpenTransactions,
    /// The transaction whose block is being received.
    block: Option<u32>,
    relations: BTreeMap<u32, Relation>,
    ready: VecDeque<Change>,
}

/// The server has one cached description of each table, and sends it again after it has changed. A row therefore has the
/// columns of the latest relation message, even if that was part of another transaction or has been rolled back.
#[derive(Debug, Default)]
struct Relation {
    latest: Bytes,
    /// The relation message that was returned last.
    returned: Bytes,
}

/// What the stream does not establish, so that the caller has to ask the server.
#[derive(Debug)]
pub enum Question {
    /// Which subtransactions of this transaction were rolled back? Pass the answer to [`Assembler::release`].
    ///
    /// The abort messages do not tell, because the server can omit that of a subtransaction which it has read back from disk.
    RolledBack(Committed),
    /// A block of this transaction begins. Has a definition of the tables changed since the transaction began? If so, the
    /// caller must continue with protocol 1.
    DefinitionsChanged(u32),
    /// The memory is full. Which of the [open transactions](Assembler::open_transactions) have been rolled back? Pass the
    /// answer to [`Assembler::make_room`].
    ///
    /// A transaction that a crash has ended gets no abort message.
    Abandoned,
}

/// A streamed transaction whose commit has arrived.
#[derive(Debug)]
pub struct Committed {
    xid: u32,
    /// The whole transaction, including its begin and commit messages.
    changes: VecDeque<Change>,
}

impl Committed {
    /// The id of the top-level transaction.
    pub fn xid(&self) -> u32 {
        self.xid
    }

    /// The ids of the subtransactions that have published changes.
    pub fn subtransactions(&self) -> BTreeSet<u32> {
        self.changes.iter().filter_map(|change| change.subtransaction).collect()
    }
}

/// Why the stream has to be read with protocol 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AssembleError {
    /// The transactions that may still commit exceed the limit.
    #[error("the relay cannot hold the events of the open transactions until their commit")]
    Overflow,
    /// A block contains the table with this OID, which has been in the publication for some time.
    #[error("the publication has included another table, with the OID {0}")]
    OtherTable(u32),
    /// The transaction has committed, but its first block is missing.
    #[error("the relay does not have the beginning of transaction {0}")]
    NotHeld(u32),
    /// A message of this type is not allowed at this point of the stream.
    #[error("the server has sent an unexpected message of type {0:?}")]
    Unexpected(char),
    /// A message could not be decoded.
    #[error(transparent)]
    Malformed(#[from] DecodeError),
}

impl Assembler {
    /// Creates an assembler for the tables with these OIDs. It holds at most `bytes_max` for all open transactions together.
    pub fn new(tables: Vec<u32>, bytes_max: usize) -> Self {
        Self {
            tables,
            open: OpenTransactions::new(bytes_max),
            block: None,
            relations: BTreeMap::new(),
            ready: VecDeque::new(),
        }
    }

    /// Whether the server is in the middle of a block.
    pub fn is_in_block(&self) -> bool {
        self.block.is_some()
    }

    /// The ids of the transactions that are being held.
    pub fn open_transactions(&self) -> Vec<u32> {
        self.open.xids().collect()
    }

    /// Handles one pgoutput message.
    pub fn on_message(&mut self, message: Bytes) -> Result<Option<Question>, AssembleError> {
        let mut reader = Reader::new(&message);
        match (self.block, reader.u8("message type")?) {
            (None, b'S') => {
                let xid = reader.u32("transaction id")?;
                if reader.u8("flag for the first block")? == 1 && !self.open.begin(xid) {
                    return Err(AssembleError::Unexpected('S'));
                }
                self.block = Some(xid);
                return Ok(Some(Question::DefinitionsChanged(xid)));
            }
            (Some(_), b'E') => self.block = None,
            // This message only frees memory, because the server can omit it.
            (None, b'A') => {
                let xid = reader.u32("transaction id")?;
                if reader.u32("subtransaction id")? == xid {
                    self.open.remove(xid);
                }
            }
            (None, b'c') => return self.on_commit(reader),
            (Some(xid), b'O') => self.open.push(xid, Change::new(message)),
            (Some(xid), kind @ (b'R' | b'Y' | b'I' | b'U' | b'D' | b'T' | b'M')) => {
                let subtransaction = Some(reader.u32("transaction id")?).filter(|own| *own != xid);
                self.on_streamed_change(xid, subtransaction, kind, reader.rest())?;
                return Ok(self.open.is_over_limit().then_some(Question::Abandoned));
            }
            (Some(_), kind) | (None, kind @ b'E') => return Err(AssembleError::Unexpected(kind.into())),
            (None, b'R') => {
                self.describe(message.clone())?.returned = message.clone();
                self.ready.push_back(Change::new(message));
            }
            (None, b'I') => {
                let relation = self.latest_relation(reader.rest());
                self.ready.push_back(Change { relation, ..Change::new(message) });
            }
            (None, _) => self.ready.push_back(Change::new(message)),
        }
        Ok(None)
    }

    /// Makes the messages of a transaction available, except for the changes of the subtransactions in `rolled_back`.
    pub fn release(&mut self, Committed { mut changes, .. }: Committed, rolled_back: &BTreeSet<u32>) {
        assert!(self.ready.is_empty(), "the caller has taken the earlier messages");
        changes.retain(|change| change.subtransaction.is_none_or(|xid| !rolled_back.contains(&xid)));
        self.ready = changes;
    }

    /// Forgets the transactions in `rolled_back`. Fails if the others still exceed the limit.
    pub fn make_room(&mut self, rolled_back: &BTreeSet<u32>) -> Result<(), AssembleError> {
        for xid in rolled_back {
            self.open.remove(*xid);
        }
        if self.open.is_over_limit() { Err(AssembleError::Overflow) } else { Ok(()) }
    }

    /// Returns the next message of protocol 1.
    pub fn next_message(&mut self) -> Option<Bytes> {
        let change = self.ready.front_mut()?;
        if let Some(needed) = change.relation.take()
            && let Some(relation) = leading_oid(&needed[1..]).and_then(|oid| self.relations.get_mut(&oid))
            && relation.returned != needed
        {
            relation.returned = needed.clone();
            return Some(needed);
        }
        self.ready.pop_front().map(|change| change.message)
    }

    /// Handles a message in a block. `body` is what follows its transaction id, and is the same in both protocols.
    fn on_streamed_change(
        &mut self,
        xid: u32,
        subtransaction: Option<u32>,
        kind: u8,
        body: &[u8],
    ) -> Result<(), AssembleError> {
        let message = Bytes::from([&[kind], body].concat());
        match kind {
            // The server describes a table in each streamed transaction that has rows of it.
            b'R' => {
                self.describe(message)?;
                if let Some(oid) = leading_oid(body).filter(|oid| !self.tables.contains(oid)) {
                    return Err(AssembleError::OtherTable(oid));
                }
            }
            // The base type of an OID never changes, so this message need not wait for a commit.
            b'Y' => self.ready.push_back(Change::new(message)),
            _ => {
                let relation = self.latest_relation(body).filter(|_| kind == b'I');
                self.open.push(xid, Change { message, relation, subtransaction });
            }
        }
        Ok(())
    }

    fn on_commit(&mut self, mut reader: Reader<'_>) -> Result<Option<Question>, AssembleError> {
        let xid = reader.u32("transaction id")?;
        let flags = reader.bytes(1, "commit flags")?;
        let (commit_lsn, end_lsn) = (reader.bytes(8, "commit LSN")?, reader.bytes(8, "end LSN")?);
        let time = reader.bytes(8, "commit time")?;
        let mut changes = self.open.remove(xid).ok_or(AssembleError::NotHeld(xid))?;
        changes.push_front(Change::new([b"B", commit_lsn, time, &xid.to_be_bytes()].concat().into()));
        changes.push_back(Change::new([b"C", flags, commit_lsn, end_lsn, time].concat().into()));
        let committed = Committed { xid, changes };
        if committed.changes.iter().any(|change| change.subtransaction.is_some()) {
            return Ok(Some(Question::RolledBack(committed)));
        }
        self.release(committed, &BTreeSet::new());
        Ok(None)
    }

    /// Records a relation message in the format of protocol 1.
    fn describe(&mut self, message: Bytes) -> Result<&mut Relation, DecodeError> {
        let Decoded::Relation(table) = decode(&message)? else { unreachable!("the type byte is R") };
        let relation = self.relations.entry(table.id).or_default();
        // The server repeats this message often. Keeping the first copy lets all held rows share it.
        if relation.latest != message {
            relation.latest = message;
        }
        Ok(relation)
    }

    /// The relation message that describes the row in `body`.
    fn latest_relation(&self, body: &[u8]) -> Option<Bytes> {
        Some(self.relations.get(&leading_oid(body)?)?.latest.clone())
    }
}

fn leading_oid(body: &[u8]) -> Option<u32> {
    body.first_chunk().copied().map(u32::from_be_bytes)
}
