//! Reads the life cycles and the settings from `postrider.relay.coverage`, and stores their changes.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::Listed;
use super::life_cycle::{self, Entry, Event, Facts};
use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::relay_row::COMMITS_LOCALLY;

/// The values of the settings that decide what is sent or deleted, by their keys. A setting that has its default is omitted.
pub type Settings = BTreeMap<String, String>;

const READ: &str = "read the record of the outbox tables";
const WRITE: &str = "record the outbox tables";

/// The part of a relay's record that concerns the life cycles.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Record {
    pub(super) entries: BTreeMap<String, Entry>,
    /// The settings with which the latest session builds messages; see [`Listed::new`].
    pub(super) mapping: Option<String>,
    pub(super) settings: Option<RelaySettings>,
    /// The settings of the last `init`, unless they are all defaults or the relay has adopted or replaced them.
    pub(super) init_settings: Option<Settings>,
    /// Identifies the database from which this was read, and the start of its server, in which a physical copy differs.
    pub(super) database: String,
    /// The tables that the relay reads, by the names that it knows.
    pub(super) read: BTreeSet<String>,
    /// The tables that have a stored gap.
    pub(super) with_gap: BTreeSet<String>,
}

/// The settings of the latest relay.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct RelaySettings {
    pub(super) values: Settings,
    /// [`Record::database`] when it ran.
    pub(super) database: String,
}

/// Who changes the record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Writer {
    /// `init`, before it has upgraded the schema.
    Preparation,
    /// `init`, on the current schema. Only its events have [`Facts`].
    Init,
    /// The relay that has the slot or the lease.
    Relay,
}

/// A table that is listed or has an entry.
#[derive(Clone, Copy)]
pub(super) struct Table<'a> {
    pub(super) name: &'a str,
    pub(super) facts: Facts,
}

/// A record after its transitions.
struct Change {
    record: Record,
    /// The tables whose growing gaps end.
    ended_gaps: Vec<String>,
}

impl Record {
    /// Returns `None` if the relay has no recorded coverage. Requires the schema of release 0.1 or later.
    pub(super) async fn read(admin: &Admin, slot: &str) -> Result<Option<Self>, Error> {
        let rows = admin.query(READ, Operation::Relay, include_str!("read.sql"), &[slot]).await?;
        rows.first().map(|row| parse(row, "record")).transpose()
    }

    /// Whether the latest session was of release 0.14 or earlier, which stores a hash in `mapping`.
    pub(super) fn is_of_earlier_release(&self) -> bool {
        self.mapping.as_ref().is_some_and(|mapping| !mapping.starts_with('{'))
    }

    fn note_init(&mut self, listed: &Listed) {
        // An upgrade of the schema needs only the URL, so an `init` without settings says nothing about them.
        if !listed.settings.is_empty() {
            let is_running = !self.is_of_earlier_release()
                && self.settings.as_ref().is_some_and(|relay| relay.values == listed.settings);
            self.init_settings = (!is_running).then(|| listed.settings.clone());
        }
    }

    fn note_takeover(&mut self, listed: &Listed) {
        if self.is_of_earlier_release() {
            // Only a relay replaces the `mapping` of an earlier release. While that value remains, the commands assume that
            // this database may be a copy.
            if !listed.is_relay {
                return;
            }
            self.settings = None;
        }
        self.mapping = Some(listed.mapping.clone());
        if listed.is_relay {
            // During a rolling update, a relay with the previous settings can take over once more.
            if self.settings.as_ref().is_none_or(|relay| relay.values != listed.settings) {
                self.init_settings = None;
            }
            self.settings =
                Some(RelaySettings { values: listed.settings.clone(), database: self.database.clone() });
        }
    }
}

pub(super) async fn facts(
    admin: &Admin,
    slot: &str,
    names: impl IntoIterator<Item = &String>,
) -> Result<BTreeMap<String, Facts>, Error> {
    let names: Vec<&String> = names.into_iter().collect();
    let parameters: [Parameter<'_>; 2] = [(&slot, Type::TEXT), (&names, Type::TEXT_ARRAY)];
    let statement = include_str!("facts.sql");
    parse(
        &admin.query_within(READ, Operation::Relay, QUERY_TIMEOUT, statement, &parameters).await?[0],
        "facts",
    )
}

fn parse<T: DeserializeOwned>(row: &Row, column: &str) -> Result<T, Error> {
    serde_json::from_str(row.get(column)).map_err(|error| Error::outage(READ, error))
}

/// Applies the event that `event_of` returns for each table. Returns false, without locking the relay's row, if that
/// changes nothing.
pub(super) async fn update<'a>(
    admin: &Admin,
    slot: &str,
    listed: &Listed,
    writer: Writer,
    event_of: impl Fn(Table<'_>) -> Option<Event<'a>>,
) -> Result<bool, Error> {
    if decide(admin, slot, listed, writer, &event_of).await?.is_none() {
        return Ok(false);
    }
    admin.begin(WRITE).await?;
    let result = async {
        // A relay must not wait for a synchronous standby here. If a failover loses its write, the next session repeats it.
        let setting = if writer == Writer::Relay { COMMITS_LOCALLY } else { "true" };
        let lock = format!("select from postrider.relay where slot = $1 and {setting} for update");
        admin.execute(WRITE, Operation::Relay, &lock, slot).await?;
        match decide(admin, slot, listed, writer, &event_of).await? {
            Some(change) => store(admin, slot, &change).await,
            None => Ok(()),
        }
    }
    .await;
    let ended = admin.end(WRITE, if result.is_ok() { "commit" } else { "rollback" }).await;
    result.and(ended).map(|()| true)
}

/// Returns `None` if the record stays as it is.
async fn decide<'a>(
    admin: &Admin,
    slot: &str,
    listed: &Listed,
    writer: Writer,
    event_of: &impl Fn(Table<'_>) -> Option<Event<'a>>,
) -> Result<Option<Change>, Error> {
    let Some(before) = Record::read(admin, slot).await? else { return Ok(None) };
    let names: BTreeSet<&String> = before.entries.keys().chain(listed.routes.keys()).collect();
    let (mut record, mut ended_gaps, mut known) = (before.clone(), Vec::new(), BTreeMap::new());
    match writer {
        Writer::Preparation => {}
        Writer::Init => {
            known = facts(admin, slot, names.clone()).await?;
            record.note_init(listed);
        }
        Writer::Relay => record.note_takeover(listed),
    }
    for name in names {
        let Some(event) = event_of(Table { name, facts: known.get(name).copied().unwrap_or_default() })
        else {
            continue;
        };
        let transition = life_cycle::next(record.entries.remove(name).unwrap_or_default(), event);
        record.entries.extend(transition.entry.map(|entry| (name.clone(), entry)));
        ended_gaps.extend(transition.ends_gap.then(|| name.clone()));
    }
    Ok((record != before).then_some(Change { record, ended_gaps }))
}

async fn store(admin: &Admin, slot: &str, Change { record, ended_gaps }: &Change) -> Result<(), Error> {
    if !ended_gaps.is_empty() {
        let parameters: [Parameter<'_>; 2] = [(&slot, Type::TEXT), (ended_gaps, Type::TEXT_ARRAY)];
        let statement = include_str!("end_gaps.sql");
        admin.query_within(WRITE, Operation::Relay, QUERY_TIMEOUT, statement, &parameters).await?;
    }
    let keys = json!({
        "tables": record.entries, "mapping": record.mapping, "settings": record.settings, "init_settings": record.init_settings,
    });
    admin
        .query(WRITE, Operation::Relay, include_str!("write.sql"), &[slot, &keys.to_string()])
        .await
        .map(drop)
}
