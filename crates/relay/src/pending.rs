//! One event on its way: what it is, who waits for it, and what it has been through.

use crate::key::AggregateKey;
use crate::ledger::Ticket;
use crate::lsn::Position;
use crate::mapping::{Part, UnmappableRow};
use crate::message::Message;
use crate::quarantine::{AggregateHash, RowToRetry, Scope, StoredMessage};
use crate::reason::Reason;

/// Of a further message in the table.
const NO_BODY: &str =
    "the message of a further route was too large to be kept here, or not readable: replay the event";

/// One outstanding event.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) position: Position,
    pub(crate) content: Content,
    pub(crate) debt: Debt,
    /// When its transaction was committed, microseconds since the Unix epoch.
    pub(crate) committed_us: i64,
    /// What it holds in memory.
    pub(crate) bytes: usize,
    /// The size of its header frame.
    pub(crate) header_bytes: usize,
    /// Rejections so far, by which it waits the longer; an outage is none.
    pub(crate) failures: u32,
    /// Those of them that count as attempts: a nack is back-pressure, and is none.
    pub(crate) attempts: u32,
    /// How often the broker closed the connection over something while it was out.
    pub(crate) strikes: u32,
    /// It has closed a channel or a connection before, so it goes out alone.
    pub(crate) alone: bool,
    /// It should be in quarantine, but the relay holds.
    pub(crate) held: bool,
    /// Why it cannot be delivered, once that is known.
    pub(crate) poison: Option<Box<Poison>>,
    /// What further routes send after it, the next one last.
    further: Vec<Part>,
    /// A message of it is confirmed already.
    pub(crate) begun: bool,
}

/// What there is to send.
#[derive(Debug)]
pub(crate) enum Content {
    /// A complete message.
    Message(Message),
    /// What could be made of a row that is none.
    Refused(Box<StoredMessage>),
}

/// Who waits for it.
#[derive(Debug)]
pub(crate) enum Debt {
    /// The slot.
    Ticket(Ticket),
    /// A released row of the quarantine.
    Row(Scope, Option<AggregateHash>),
    /// Nobody: it is a canary.
    Nobody,
}

/// Why an event cannot be delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Poison {
    pub(crate) reason: Reason,
    pub(crate) detail: String,
}

impl Pending {
    /// Whether it goes out alone on the connection: the broker has closed two over something that was out with it.
    pub(crate) fn is_on_trial(&self) -> bool {
        self.strikes >= 2
    }

    /// An event of the stream that became a message.
    pub(crate) fn event(message: Message, further: Vec<Part>, ticket: Ticket, committed_us: i64) -> Pending {
        let (position, content) = (message.position, Content::Message(message));
        Pending::new(position, content, Debt::Ticket(ticket), committed_us).followed_by(further)
    }

    /// A test event.
    pub(crate) fn canary(message: Message, committed_us: i64) -> Pending {
        Pending::new(message.position, Content::Message(message), Debt::Nobody, committed_us)
    }

    /// Whether it is a test event, which no quarantine takes.
    pub(crate) fn is_canary(&self) -> bool {
        matches!(self.debt, Debt::Nobody)
    }

    /// An event of the stream that did not.
    pub(crate) fn refused(
        position: Position,
        mut refused: UnmappableRow,
        ticket: Ticket,
        committed_us: i64,
    ) -> Pending {
        let further = std::mem::take(&mut refused.further);
        let (content, poison) = Content::of(Err(refused));
        let pending = Pending::new(position, content, Debt::Ticket(ticket), committed_us);
        Pending { poison, ..pending }.followed_by(further)
    }

    /// An event from the table.
    pub(crate) fn released(row: RowToRetry, message_bytes_max: usize) -> Pending {
        let RowToRetry { position, scope, aggregate, committed_us, mut draft, fault } = row;
        let debt = Debt::Row(scope, aggregate);
        let further = std::mem::take(&mut draft.further);
        let complete = |draft: StoredMessage| {
            let made = draft.complete(position, message_bytes_max);
            made.map_err(|(reason, detail)| UnmappableRow::again(reason, detail))
        };
        let fault = fault.map(|detail| UnmappableRow::again(Reason::BadHeader, detail));
        let (content, poison) = Content::of(fault.map_or_else(|| complete(draft), Err));
        let pending = Pending { poison, ..Pending::new(position, content, debt, committed_us) };
        // Sent without it, it would be another event.
        let whole = |draft: StoredMessage| match draft.body {
            None => Err(UnmappableRow::again(Reason::MessageTooLarge, NO_BODY.to_owned())),
            Some(_) => complete(draft),
        };
        pending.followed_by(further.into_iter().rev().map(whole).collect())
    }

    fn followed_by(self, further: Vec<Part>) -> Pending {
        let bytes = further.iter().map(|part| match part {
            Ok(message) => size_of::<Part>() + message.held_bytes(),
            Err(refused) => size_of::<Part>() + refused.draft.memory_bytes(),
        });
        Pending { bytes: self.bytes + bytes.sum::<usize>(), further, ..self }
    }

    /// Turns to what the next route sends; false if there is none.
    pub(crate) fn go_on(&mut self) -> bool {
        let Some(part) = self.further.pop() else { return false };
        let (content, poison) = Content::of(part);
        let next = Pending::new(self.position, content, Debt::Nobody, self.committed_us);
        let (debt, further) =
            (std::mem::replace(&mut self.debt, Debt::Nobody), std::mem::take(&mut self.further));
        *self = Pending { debt, further, bytes: self.bytes, poison, begun: true, ..next };
        true
    }

    /// Whether the event is settled when this is.
    pub(crate) fn is_last(&self) -> bool {
        self.further.is_empty()
    }

    fn new(position: Position, content: Content, debt: Debt, committed_us: i64) -> Pending {
        let (held, header_bytes) = match &content {
            Content::Message(message) => (message.held_bytes(), message.header_frame_bytes()),
            Content::Refused(draft) => (draft.memory_bytes(), 0),
        };
        Pending {
            position,
            content,
            debt,
            committed_us,
            bytes: size_of::<Pending>() + held,
            header_bytes,
            failures: 0,
            attempts: 0,
            strikes: 0,
            alone: false,
            held: false,
            poison: None,
            further: Vec::new(),
            begun: false,
        }
    }

    /// It has failed, and that counts.
    pub(crate) fn attempt(&mut self) {
        self.failures = self.failures.saturating_add(1);
        self.attempts = self.attempts.saturating_add(1);
    }

    /// The message, if there is one.
    pub(crate) fn message(&self) -> Option<&Message> {
        match &self.content {
            Content::Message(message) => Some(message),
            Content::Refused(_) => None,
        }
    }

    /// What the quarantine keeps.
    pub(crate) fn draft(&self) -> StoredMessage {
        let further = self.further.iter().rev().map(|part| match part {
            Ok(message) => StoredMessage::from(message),
            Err(refused) => (*refused.draft).clone(),
        });
        let further = further.collect();
        match &self.content {
            Content::Message(message) => StoredMessage { further, ..StoredMessage::from(message) },
            Content::Refused(draft) => StoredMessage { further, ..(**draft).clone() },
        }
    }
}

impl Content {
    /// What a route has made, and what is wrong with it.
    fn of(part: Part) -> (Content, Option<Box<Poison>>) {
        match part {
            Ok(message) => (Content::Message(message), None),
            Err(UnmappableRow { reason, detail, draft, .. }) => {
                (Content::Refused(draft), Some(Box::new(Poison { reason, detail })))
            }
        }
    }
}

impl UnmappableRow {
    /// What stands in the quarantine is still no message.
    fn again(reason: Reason, detail: String) -> UnmappableRow {
        UnmappableRow { reason, detail, aggregate: None, draft: Box::default(), further: Vec::new() }
    }
}

/// An event that leaves for the quarantine.
#[derive(Debug)]
pub(crate) struct Condemned {
    pub(crate) pending: Pending,
    pub(crate) aggregate: Option<AggregateKey>,
    /// The aggregate by whose order it is sent one day; `None` where it stands for itself.
    pub(crate) key: Option<AggregateHash>,
    pub(crate) scope: Scope,
    pub(crate) poison: Poison,
}
