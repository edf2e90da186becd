//! Answers "WAL or polling?" from an inspection, with the state of that source.

use postrider_relay::Lsn;

use crate::error::Error;
use crate::preflight::coverage::poller::PollerFacts;
use crate::preflight::inspect::{Inspection, SlotFacts};
use crate::preflight::source_kind::Source;

/// The recorded [`Source`] with its state.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub enum SourceFacts<'a> {
    /// The slot, if it exists.
    Wal(Option<&'a SlotFacts>),
    Polling(&'a PollerFacts),
}

impl SourceFacts<'_> {
    pub fn kind(self) -> Source {
        match self {
            Self::Wal(_) => Source::Wal,
            Self::Polling(_) => Source::Polling,
        }
    }

    /// The acknowledged position.
    pub(crate) fn confirmed(self) -> Option<Lsn> {
        match self {
            Self::Wal(slot) => slot?.confirmed_flush_lsn,
            Self::Polling(poller) => Some(poller.confirmed),
        }
    }

    /// Whether some process has the slot or the lease.
    pub(crate) fn is_active(self) -> bool {
        match self {
            Self::Wal(slot) => slot.is_some_and(|slot| slot.active_pid.is_some()),
            Self::Polling(poller) => poller.leased,
        }
    }
}

impl Inspection {
    /// The source that the database records. It is the WAL if nothing is recorded.
    #[doc(hidden)]
    pub fn source(&self) -> SourceFacts<'_> {
        self.poller().map_or(SourceFacts::Wal(self.slot.as_ref()), SourceFacts::Polling)
    }

    /// Fails unless `expected` is the recorded source.
    pub(crate) fn require_source(&self, slot: &str, expected: Source) -> Result<(), Error> {
        let found = self.source().kind();
        if found == expected { Ok(()) } else { Err(found.unexpected(slot)) }
    }
}
