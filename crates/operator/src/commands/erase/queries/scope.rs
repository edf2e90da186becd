//! Decides which relays an erasure applies to. In another outbox, the same aggregate or id names other events.

use postrider_lookup::events::EventFilter;
use postrider_lookup::events::stored::stored_events;
use postrider_postgres::preflight::recorded_relays::{RecordedRelay, RecordedRelays};
use postrider_postgres::quarantine::spellings::canonical_uuid;
use postrider_postgres::sql::quote::comma_list;
use postrider_postgres::sql::state::FINAL;
use postrider_postgres::{Admin, Error, FatalProblem, Reason, RelayTarget, TableName};

use crate::decisions::unread::{Backlog, FIRST_WAIT};

/// The recorded relays, divided by whether they read the configured tables.
#[derive(Debug)]
pub(crate) struct Scope {
    /// The relays that read a configured table, or whose tables are unknown.
    relays: Vec<RecordedRelay>,
    /// The names of the relays that read only other tables.
    pub(crate) others: Vec<String>,
    /// The tables that any relay reads besides the configured ones.
    unlisted: Vec<TableName>,
}

impl Scope {
    /// Compares the recorded relays with the target's tables.
    pub(crate) async fn read(admin: &Admin, target: &RelayTarget) -> Result<Self, Error> {
        let is_affected = |relay: &RecordedRelay| {
            relay.slot == target.slot() || !relay.has_tables || !relay.listed.is_empty()
        };
        let (relays, others): (Vec<_>, Vec<_>) =
            RecordedRelays::read(admin, target).await?.relays.into_iter().partition(is_affected);
        let unlisted = relays.iter().chain(&others).flat_map(|relay| relay.unlisted.clone()).collect();
        Ok(Self { relays, others: others.into_iter().map(|relay| relay.slot).collect(), unlisted })
    }

    /// Whether a relay reads this table, which the configuration does not list.
    pub(crate) fn is_read(&self, table: &TableName) -> bool {
        self.unlisted.contains(table)
    }

    /// Whether the filter has an id that is no UUID, and can therefore name another event in each table.
    pub(crate) fn has_local_ids(filter: &EventFilter) -> bool {
        filter.ids.iter().any(|id| canonical_uuid(id).is_none())
    }

    /// Fails if a relay would also drop unsent events of a table that the configuration does not list. A relay recognizes an
    /// erased event by its aggregate or id, and not by its table. Returns a warning for each relay that may have such events
    /// without an outbox row.
    pub(crate) async fn check_unlisted_tables(
        &self,
        admin: &Admin,
        target: &RelayTarget,
        filter: &EventFilter,
    ) -> Result<Vec<String>, Error> {
        let is_ambiguous = !filter.aggregates.is_empty() || Self::has_local_ids(filter);
        let mut warnings = Vec::new();
        for relay in self.relays.iter().filter(|relay| is_ambiguous && !relay.unlisted.is_empty()) {
            let other = target.for_relay(&relay.slot, relay.publication.as_deref(), relay.unlisted.clone());
            let what = format!(
                "the relay {} also reads {}, and an erasure drops its matching events from any table",
                relay.slot,
                comma_list(&relay.unlisted)
            );
            let backlog = backlog(admin, other).await;
            let is_unsent = format!("q.state not in {FINAL} and {}", filter.stored_condition());
            if backlog.is_caught_up() && stored_events(admin, &relay.slot, &is_unsent, 1).await?.is_empty() {
                continue;
            }
            let (cause, fixes) = match backlog.count_unsent(admin, filter).await {
                Ok(0) => {
                    warnings.push(format!(
                        "{what}; no unsent row matches there, but an event whose row was deleted may"
                    ));
                    continue;
                }
                Ok(events) => (format!("unsent events outside outbox.table match ({events})"), Vec::new()),
                Err(error) => {
                    let (error, fixes) = error.description_and_fix();
                    (format!("the tables outside outbox.table could not be searched ({error})"), fixes)
                }
            };
            let why = format!(
                "nothing was erased, because {cause}; list all tables in that setting to erase from each, select the events \
                 by their UUIDs, or wait until they are sent"
            );
            return Err(FatalProblem::new(Reason::NoTable, what, why).fixes(fixes).into());
        }
        Ok(warnings)
    }

    /// Reads how far each affected relay has come in the configured tables.
    pub(crate) async fn backlogs(&self, admin: &Admin, target: &RelayTarget) -> Vec<Backlog> {
        let mut backlogs = Vec::new();
        for RecordedRelay { slot, publication, listed, .. } in &self.relays {
            let tables = if slot == target.slot() || listed.is_empty() { target.tables() } else { listed };
            backlogs
                .push(backlog(admin, target.for_relay(slot, publication.as_deref(), tables.to_vec())).await);
        }
        backlogs
    }

    /// Whether the database records which tables this relay reads.
    pub(crate) fn knows_tables_of(&self, slot: &str) -> bool {
        self.relays.iter().any(|relay| relay.slot == slot && relay.has_tables)
    }

    /// The names of the relays to which the erasure applies.
    pub(crate) fn slots(&self) -> Vec<String> {
        self.relays.iter().map(|relay| relay.slot.clone()).collect()
    }
}

/// A broken relay must not prevent an erasure. All of its unstored events then count as unread.
async fn backlog(admin: &Admin, target: RelayTarget) -> Backlog {
    let read = Box::pin(Backlog::read(admin, &target, FIRST_WAIT)).await;
    read.unwrap_or_else(|_| Backlog::unknown(target))
}
