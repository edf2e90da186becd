//! The life cycle of an outbox table, and its transitions. This module performs no I/O.
//!
//! From the `init` that adds a table until the `init` that removes it, each of its events is delivered, stored, or covered by
//! a gap. The [`State`] says whether that promise applies, and [`Entry::unread_from`] whether the relay is keeping it:
//!
//! | State | The relay reads the table | It does not |
//! | --- | --- | --- |
//! | `Added` | It does so in place of its successor. | The table has a growing gap. |
//! | `Active` | This is the usual case. | The table has a growing gap, as after a rollback. |
//! | `Removed` | It has the previous configuration. | If the table returns, its gap begins at `unread_from`. |
//!
//! `sql/coverage.sql` records that the relay has stopped or resumed reading.
//!
//! `init` adds a table, and the relay with the slot then starts a session that includes it. Only that relay records the
//! table's coverage, because it would otherwise acknowledge rows that it has passed over.

use serde::{Deserialize, Serialize};

/// What `init` has last decided about a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum State {
    /// `init` lists the table, and the running relay's configuration does not yet.
    Added,
    /// `init` lists the table, and a relay has had it in its configuration.
    Active,
    /// The latest `init` did not list the table.
    #[default]
    Removed,
}

/// The templates of a table's entry in `rabbitmq.routes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Route {
    /// Overrides `rabbitmq.exchange`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exchange: Option<String>,
    /// Overrides `rabbitmq.routing_key`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub routing_key: Option<String>,
}

/// One table in the key `tables` of `postrider.relay.coverage`. The numbers other than `root` are transaction IDs.
/// The comment at the top of `sql/coverage.sql` lists the members too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Entry {
    pub(crate) state: State,
    /// The route in the latest configuration that listed the table. A relay that does not list it uses this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) route: Option<Route>,
    /// The other settings with which the table's messages are to be built. The hash that release 0.14 has stored here
    /// equals no settings, so such a table waits for the next `init` or for a relay that lists it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) mapping: Option<String>,
    /// The relay passes over the rows of this and all later transactions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unread_from: Option<u64>,
    /// The rows from here on were unread when `init` added the table. `--existing` decides about them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) existing_from: Option<u64>,
    /// When `init` removed the table, every earlier row had reached the source or was in a gap.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) proven_until: Option<u64>,
    /// `init` removed the table while it was `Added`, so it was not the relay's configuration that made the relay read it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_withdrawn: bool,
    /// The OID of a table that is not read, which still identifies it after a rename.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) root: Option<u32>,
    /// A table that is not read has no gap until it is known to have had a row.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_written: bool,
}

/// What the database says about a table at one moment.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub(crate) struct Facts {
    /// Its OID, if it exists.
    pub(crate) root: Option<u32>,
    /// Its coverage is being recorded.
    pub(crate) is_read: bool,
    /// The source may still hold events from the time when it was read.
    pub(crate) may_have_events: bool,
    /// It has, or has had, a row. This is examined only if it is not read.
    pub(crate) is_written: bool,
    /// The oldest transaction that is still open.
    pub(crate) now: u64,
}

/// The settings of a table in a configuration that lists it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Listing<'a> {
    pub(crate) route: &'a Route,
    pub(crate) mapping: &'a str,
}

/// Something that happens to a table.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event<'a> {
    /// `init` is about to make the source include the table.
    Prepared(Listing<'a>),
    /// `init` has succeeded with a configuration that lists the table.
    Listed {
        listing: Listing<'a>,
        /// The relay was reading the table before this `init`.
        was_read: bool,
        /// The latest relay's mapping.
        relay_mapping: Option<&'a str>,
        facts: Facts,
    },
    /// `init` has succeeded with a configuration that omits the table.
    Omitted(Facts),
    /// `init` has stopped waiting for the relay to read the table.
    Waited(Facts),
    /// `init --existing skip` has given up the rows that the table had before it was added.
    Skipped,
    /// A relay that lists the table has taken the slot or the lease.
    TakenOver(Listing<'a>),
    /// A relay that does not list the table has taken the lease. It sends the rows of every table that has its trigger.
    PolledUnlisted,
}

/// The result of [`next`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Transition {
    /// `None` deletes the entry.
    pub(crate) entry: Option<Entry>,
    /// The table's growing gap ends now, and has to be stored.
    pub(crate) ends_gap: bool,
}

impl Entry {
    /// Whether `init` has added the table, and the relay passes over its rows.
    pub(crate) fn is_neglected(&self) -> bool {
        self.state != State::Removed && self.unread_from.is_some()
    }

    /// Whether a relay with this mapping reads the table although it does not list it.
    pub(crate) fn is_offered_to(&self, mapping: &str) -> bool {
        self.state == State::Added && self.mapping.as_deref() == Some(mapping)
    }
}

/// Applies `event` to a table. A table without a recorded entry has the default one.
pub(crate) fn next(mut entry: Entry, event: Event<'_>) -> Transition {
    let mut ends_gap = false;
    match event {
        Event::Prepared(listing) => entry.route = Some(listing.route.clone()),
        Event::Listed { listing, was_read, relay_mapping, facts } => {
            let is_offered = std::mem::take(&mut entry.is_withdrawn) || entry.state == State::Added;
            // Once the relay has agreed to read the table, later settings wait for the handover like those of its own tables.
            let is_accepted =
                facts.is_read && relay_mapping.is_some_and(|mapping| entry.is_offered_to(mapping));
            if !is_accepted {
                entry.mapping = Some(listing.mapping.to_owned());
            }
            if entry.state == State::Removed {
                entry.existing_from = entry.existing_from.into_iter().chain(entry.unread_from.take()).min();
            }
            entry.state = if was_read && !is_offered { State::Active } else { State::Added };
            (entry.route, entry.proven_until) = (Some(listing.route.clone()), None);
        }
        Event::Omitted(facts) if entry.state == State::Removed => {
            if facts.root.is_none() && !facts.is_read && !facts.may_have_events {
                return Transition { entry: None, ends_gap };
            }
        }
        Event::Omitted(facts) => {
            ends_gap = entry.unread_from.is_some();
            entry.unread_from = entry.unread_from.map(|from| from.max(facts.now));
            entry.proven_until = facts.is_read.then_some(facts.now);
            (entry.state, entry.is_withdrawn) = (State::Removed, entry.state == State::Added);
        }
        Event::Waited(facts) => {
            if !facts.is_read && entry.unread_from.is_none() {
                entry.existing_from = entry.existing_from.or(facts.is_written.then_some(0));
                (entry.unread_from, entry.root) = (Some(facts.now), facts.root);
                entry.is_written |= facts.is_written;
            }
        }
        Event::Skipped => entry.existing_from = None,
        Event::TakenOver(listing) => {
            (entry.route, entry.mapping) = (Some(listing.route.clone()), Some(listing.mapping.to_owned()));
            entry.is_withdrawn = false;
            if entry.state == State::Added {
                entry.state = State::Active;
            }
        }
        Event::PolledUnlisted => {
            if entry.state == State::Active {
                entry.state = State::Added;
            }
        }
    }
    Transition { entry: Some(entry), ends_gap }
}

#[cfg(test)]
mod tests;
