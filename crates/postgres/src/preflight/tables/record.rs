//! Reads the life cycles from `postrider.relay.coverage`, and stores their transitions.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::Listed;
use super::life_cycle::{self, Entry, Event, Facts};
use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::relay_row::COMMITS_LOCALLY;

const READ: &str = "read the record of the outbox tables";
const WRITE: &str = "record the outbox tables";

/// The part of a relay's record that concerns the life cycles.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Record {
    pub(super) entries: BTreeMap<String, Entry>,
    /// The hash of the latest relay's settings.
    pub(super) mapping: Option<String>,
    /// The tables that the relay reads, by the names that it knows.
    pub(super) read: BTreeSet<String>,
    /// The tables that have a stored gap.
    pub(super) with_gap: BTreeSet<String>,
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
        Writer::Init => known = facts(admin, slot, names.clone()).await?,
        Writer::Relay => record.mapping = Some(listed.mapping.clone()),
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
    let entries = serde_json::to_string(&record.entries).expect("an entry is plain data");
    let parameters: [Parameter<'_>; 3] =
        [(&slot, Type::TEXT), (&entries, Type::TEXT), (&record.mapping, Type::TEXT)];
    admin
        .query_within(WRITE, Operation::Relay, QUERY_TIMEOUT, include_str!("write.sql"), &parameters)
        .await
        .map(drop)
}
