//! What became of single events, for those who watch them pass.
//!
//! Invariants: an outcome holds no payload, so that whoever hands it on cannot show one; while nobody watches none is
//! made.

use crate::header_value::HeaderValue;
use crate::key::AggregateKey;
use crate::lsn::Position;
use crate::pending::{Content, Pending};
use crate::reason::Reason;

#[cfg(doc)]
use crate::{Counters, Relay};

/// What became of one event, told while [`Relay::report_outcomes`] is on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Where the event stands.
    pub position: Position,
    /// Its id; `None` where the row does not tell.
    pub message_id: Option<Box<str>>,
    /// Its aggregate; `None` where the row does not tell.
    pub aggregate: Option<AggregateKey>,
    /// Its type; `None` where the row does not tell.
    pub event_type: Option<Box<str>>,
    /// When its transaction was committed, microseconds since the Unix epoch.
    pub committed_us: i64,
    /// What became of it.
    pub fate: OutcomeKind,
}

/// What became of an event; each is counted in [`Counters`] as well.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutcomeKind {
    /// Confirmed by the broker and routed to a queue.
    Delivered,
    /// No queue took it, and that counts as delivered.
    Unrouted,
    /// Not taken this time; another try follows.
    Retried(Reason),
    /// It should be in quarantine, and waits because the relay holds.
    Held(Reason),
    /// It stands in the quarantine, or goes back there.
    Quarantined(Reason),
}

impl OutcomeKind {
    /// Every word that [`OutcomeKind::words`] has.
    pub const WORDS: [&str; 5] = ["delivered", "unrouted", "retried", "held", "quarantined"];

    /// The word for it, and why.
    pub fn words(self) -> (&'static str, Option<Reason>) {
        match self {
            OutcomeKind::Delivered => ("delivered", None),
            OutcomeKind::Unrouted => ("unrouted", None),
            OutcomeKind::Retried(reason) => ("retried", Some(reason)),
            OutcomeKind::Held(reason) => ("held", Some(reason)),
            OutcomeKind::Quarantined(reason) => ("quarantined", Some(reason)),
        }
    }
}

/// Who watches, and what was not told yet.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    pub(crate) on: bool,
    outcomes: Vec<Outcome>,
}

impl Watch {
    /// This became of an event. Without a key its aggregate is what its headers say.
    pub(crate) fn see(&mut self, pending: &Pending, key: Option<&AggregateKey>, fate: OutcomeKind) {
        if self.on {
            self.outcomes.push(Outcome::of(pending, key, fate));
        }
    }

    /// How many wait to be told.
    pub(crate) fn len(&self) -> usize {
        self.outcomes.len()
    }

    /// Those behind the first `from` were seen youngest first.
    pub(crate) fn reverse(&mut self, from: usize) {
        self.outcomes[from..].reverse();
    }

    /// What was not told yet, if there is something.
    pub(crate) fn take(&mut self) -> Option<Vec<Outcome>> {
        (!self.outcomes.is_empty()).then(|| std::mem::take(&mut self.outcomes))
    }
}

impl Outcome {
    fn of(pending: &Pending, key: Option<&AggregateKey>, fate: OutcomeKind) -> Outcome {
        let (message_id, event_type) = match &pending.content {
            Content::Message(message) => (Some(message.message_id()), Some(message.event_type())),
            Content::Refused(draft) => (draft.message_id.as_deref(), draft.event_type.as_deref()),
        };
        let aggregate = key.cloned().or_else(|| aggregate(pending.message()?.headers()));
        Outcome {
            position: pending.position,
            message_id: message_id.map(Box::from),
            aggregate,
            event_type: event_type.map(Box::from),
            committed_us: pending.committed_us,
            fate,
        }
    }
}

/// What a message from the quarantine says of its aggregate.
fn aggregate<'a>(headers: impl Iterator<Item = (&'a str, HeaderValue<&'a str>)>) -> Option<AggregateKey> {
    let (mut kind, mut id) = (None, None);
    for (name, value) in headers {
        match (name, value) {
            ("aggregate_type", HeaderValue::Text(text)) => kind = Some(text),
            ("aggregate_id", HeaderValue::Text(text)) => id = Some(text),
            _ => {}
        }
    }
    Some(AggregateKey::new(kind?, id?))
}
