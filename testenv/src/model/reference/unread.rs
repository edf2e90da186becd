//! What a destructive command must say about the events that it drops before a relay has stored them.

use std::collections::BTreeSet;

use super::{EventId, Events, Item};
use crate::model::lifecycle::State;

/// The limits for the keys `unread` and `may_be_more` of a preview or a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::model) struct Unread {
    /// The dropped events that have an outbox row. Unless the command says that there may be more, this is its count.
    pub(in crate::model) least: usize,
    /// While a relay is stopped or behind, the count may also include the selected rows that it has delivered or skipped.
    pub(in crate::model) most: usize,
    /// Whether a dropped event or copy has no row of its own, so that the command must say that there may be more.
    pub(in crate::model) has_hidden: bool,
}

impl Unread {
    /// Describes a command that selects `items`, and drops those in one of the `dropped` states. Call it before the command.
    pub(super) fn of<'a>(items: impl Iterator<Item = &'a Item>, dropped: &[State], events: &Events) -> Self {
        let (mut least, mut most, mut has_hidden) = (BTreeSet::<EventId>::new(), BTreeSet::new(), false);
        for item in items.filter(|item| !item.state.is_stored()) {
            let event = &events[&item.event];
            let is_lost = dropped.contains(&item.state) && !event.is_cancelled && !item.was_delivered;
            if event.has_row && !item.is_replay {
                most.insert(event.id);
                least.extend(is_lost.then_some(event.id));
            } else {
                has_hidden |= is_lost && item.state == State::Unread;
            }
        }
        Self { least: least.len(), most: most.len(), has_hidden }
    }
}
