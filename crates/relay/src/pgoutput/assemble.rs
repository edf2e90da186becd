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
    tables: EventTables,
    open: OpenTransactions,
    /// The transaction whose block is being received.
    block: Option<u32>,
    relations: BTreeMap<u32, Relation>,
    ready: VecDeque<Change>,
}

/// The tables whose inserts the relay reads. A table belongs to them if it is in either list.
#[derive(Clone, Debug, Default)]
pub struct EventTables {
    /// The OIDs of the tables that the relay follows under any name.
    pub oids: Vec<u32>,
    /// Pairs of a schema and a table name.
    pub names: Vec<(String, String)>,
}

/// The server has one cached description of each table, and sends it again after it has changed. A row therefore has the
/// columns of the latest relation message, even if that was part of another transaction or has been rolled back.
#[derive(Debug, Default)]
struct Relation {
    latest: Bytes,
    /// The relation message that was returned last.
    returned: Bytes,
    has_events: bool,
}

/// What the stream does not establish, so that the caller has to ask the server.
#[derive(Debug)]
pub enum Question {
    /// Which subtransactions of this transaction were rolled back? Pass the answer to [`Assembler::release`].
    ///
    /// The abort messages do not tell, because the server can omit that of a subtransaction which it has read back from disk.
    RolledBack(Committed),
    /// Has an outbox table been altered since this transaction began? If so, the caller must continue with protocol 1.
    ///
    /// When the server finds that it is streaming a savepoint that has been rolled back, it discards the rest of the block,
    /// including its notes of other sessions' DDL. It then omits new columns, and the rows of newly attached partitions.
    TablesAltered {
        /// The transaction whose block is beginning.
        xid: u32,
        /// Whether this is its first block after a rollback. The question is repeated for the later blocks, because a commit
        /// that waits for a synchronous standby becomes visible late.
        is_first: bool,
    },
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
    /// The transaction has committed, but its changes were dropped to stay within the limit, or its first block is missing.
    #[error("the relay could not hold the events of transaction {0} until its commit")]
    NotHeld(u32),
    /// A message of this type is not allowed at this point of the stream.
    #[error("the server has sent an unexpected message of type {0:?}")]
    Unexpected(char),
    /// A message could not be decoded.
    #[error(transparent)]
    Malformed(#[from] DecodeError),
}

impl Assembler {
    /// Creates an assembler that holds at most `bytes_max` for all open transactions together.
    pub fn new(tables: EventTables, bytes_max: usize) -> Self {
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
                let earlier_blocks = self.open.count_block(xid);
                return Ok(
                    earlier_blocks.map(|blocks| Question::TablesAltered { xid, is_first: blocks == 0 })
                );
            }
            (Some(_), b'E') => self.block = None,
            (None, b'A') => match (reader.u32("transaction id")?, reader.u32("subtransaction id")?) {
                (xid, aborted) if xid == aborted => drop(self.open.remove(xid)),
                (xid, _) => self.open.note_rollback(xid),
            },
            (None, b'c') => return self.on_commit(reader),
            // The relay does not use a transaction's origin.
            (Some(_), b'O') => {}
            (Some(xid), kind @ (b'R' | b'Y' | b'I' | b'U' | b'D' | b'T' | b'M')) => {
                let subtransaction = Some(reader.u32("transaction id")?).filter(|own| *own != xid);
                self.on_streamed_change(xid, subtransaction, kind, reader.rest())?;
            }
            (Some(_), kind) | (None, kind @ b'E') => return Err(AssembleError::Unexpected(kind.into())),
            (None, b'R') => {
                self.describe(message.clone())?.returned = message.clone();
                self.ready.push_back(Change::new(message));
            }
            (None, b'I') => {
                let relation = self.relation_of(reader.rest()).map(|relation| relation.latest.clone());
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
        if change.repeats > 0 {
            change.repeats -= 1;
            return Some(change.message.clone());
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
    ) -> Result<(), DecodeError> {
        let whole = || Bytes::from([&[kind], body].concat());
        match kind {
            b'R' => return self.describe(whole()).map(drop),
            // The base type of an OID never changes, so this message need not wait for a commit.
            b'Y' => self.ready.push_back(Change::new(whole())),
            _ => {
                let table = self.relation_of(body).filter(|_| kind == b'I');
                let relation = table.map(|table| table.latest.clone());
                if matches!(kind, b'U' | b'D') || table.is_some_and(|table| !table.has_events) {
                    // Such a row only counts in the positions of later events, so its values are left out.
                    let oid = Reader::new(body).bytes(4, "relation id")?;
                    let no_values = if kind == b'D' { b"K\0\0" } else { b"N\0\0" };
                    let row = Change::new([&[kind], oid, no_values].concat().into());
                    self.open.count(xid, Change { relation, subtransaction, ..row });
                } else if self.open.reserve(xid, body.len()) {
                    self.open.push(xid, Change { relation, subtransaction, ..Change::new(whole()) });
                }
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
        let has_name = |(schema, name): &(String, String)| {
            schema.as_bytes() == table.schema && name.as_bytes() == table.name
        };
        let relation = self.relations.entry(table.id).or_default();
        relation.has_events = self.tables.oids.contains(&table.id) || self.tables.names.iter().any(has_name);
        // The server repeats this message often. Keeping the first copy lets all held rows share it.
        if relation.latest != message {
            relation.latest = message;
        }
        Ok(relation)
    }

    fn relation_of(&self, body: &[u8]) -> Option<&Relation> {
        self.relations.get(&leading_oid(body)?)
    }
}

fn leading_oid(body: &[u8]) -> Option<u32> {
    body.first_chunk().copied().map(u32::from_be_bytes)
}
