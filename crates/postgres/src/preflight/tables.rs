//! Keeps the record of a relay's outbox tables, so that no event is lost whichever configuration the running relay has.
//!
//! `init` adds and removes tables, and a relay's configuration decides only which of them it reads. A slot passes the rows
//! of every table that its reader does not know. A relay therefore also reads the tables that `init` has added, if it builds
//! the same messages as its successor. Any other added table has a gap for as long as it is not read. A polling relay sends
//! the rows of every table that has its trigger. With both sources, the events of an unlisted table take its recorded route.
//!
//! `life_cycle` has the transitions, `record` applies them, and `reading` tells a session what the record means for it.
//! The same steps record the [`settings`], and the tables that have [`payloads`].

pub(crate) mod life_cycle;
pub mod payloads;
mod reading;
mod record;
pub mod settings;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use self::life_cycle::{Event, Listing, State};
use self::record::{Record, Writer};
use self::settings::Settings;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::inspect::Inspection;
use crate::preflight::source_kind::Source;
use crate::sql::target::{RelayTarget, TableName};

pub use self::life_cycle::Route;
pub use self::reading::{Unlisted, backfill_tables, check_all_are_read, neglected, warnings};

const POLL: Duration = Duration::from_millis(100);

/// What a configuration says about its tables.
#[derive(Clone, Debug)]
pub struct Listed {
    routes: BTreeMap<String, Route>,
    mapping: String,
    settings: Settings,
    is_relay: bool,
}

impl Listed {
    /// `mapping` is a JSON object with those `settings` that shape a message, other than the tables and their routes. Without
    /// `is_relay`, a takeover is that of a command, and the relay's recorded settings stay.
    pub fn new(
        tables: impl IntoIterator<Item = (TableName, Route)>,
        mapping: String,
        settings: Settings,
        is_relay: bool,
    ) -> Self {
        let routes = tables.into_iter().map(|(table, route)| (table.to_string(), route)).collect();
        Self { routes, mapping, settings, is_relay }
    }

    fn get(&self, name: &str) -> Option<Listing<'_>> {
        self.routes.get(name).map(|route| Listing { route, mapping: &self.mapping })
    }
}

/// The listed tables that the relay did not read before `init` began.
#[derive(Clone, Debug, Default)]
pub struct Additions {
    /// All of them. A new relay has none.
    pub unread: Vec<TableName>,
    /// Those that no earlier `init` has added, or that one has removed since and that have no gap from before.
    pub new: Vec<TableName>,
}

/// The listed tables that an existing relay does not read yet.
pub(crate) async fn unread(admin: &Admin, target: &RelayTarget) -> Result<Vec<TableName>, Error> {
    let read = Record::read(admin, target.slot()).await?.map_or_default(|record| record.read);
    let is_unread = |table: &&TableName| !read.is_empty() && !read.contains(&table.to_string());
    Ok(target.tables().iter().filter(is_unread).cloned().collect())
}

/// Records the routes before `init` changes the source, so that a running relay knows them before it meets an event.
pub async fn prepare(admin: &Admin, target: &RelayTarget, listed: &Listed) -> Result<Additions, Error> {
    let Some(record) = Record::read(admin, target.slot()).await? else { return Ok(Additions::default()) };
    let mut additions = Additions::default();
    for table in target.tables() {
        let name = table.to_string();
        if !record.read.is_empty() && !record.read.contains(&name) {
            additions.unread.push(table.clone());
            if record.entries.get(&name).is_none_or(|entry| entry.state == State::Removed)
                && !record.with_gap.contains(&name)
            {
                additions.new.push(table.clone());
            }
        }
    }
    let is_unread = |name: &str| additions.unread.iter().any(|table| table.to_string() == name);
    record::update(admin, target.slot(), listed, Writer::Preparation, |table| {
        listed.get(table.name).filter(|_| is_unread(table.name)).map(Event::Prepared)
    })
    .await?;
    Ok(additions)
}

/// Adds the listed tables and removes all others. Returns the removed tables whose route is not known.
pub async fn record_init(
    admin: &Admin,
    target: &RelayTarget,
    listed: &Listed,
    additions: &Additions,
) -> Result<Vec<TableName>, Error> {
    let Some(record) = Record::read(admin, target.slot()).await? else { return Ok(Vec::new()) };
    // An entry without a mapping is left from an `init` that has failed, so its table has never been an outbox.
    let listed_before =
        record.entries.iter().filter(|(_, entry)| entry.mapping.is_some()).map(|(name, _)| name);
    let outboxes: Vec<_> = listed_before.chain(&record.read).chain(listed.routes.keys()).cloned().collect();
    payloads::record(admin, target.slot(), &outboxes, target.archive.as_ref()).await?;
    let omitted = || record.read.iter().filter(|name| listed.get(name).is_none());
    if omitted().any(|name| record.entries.get(name).is_some_and(|entry| entry.state != State::Removed)) {
        // No later check reports what a removed table has missed until now.
        let (what, statement) =
            ("check the removed tables", "select postrider.check_coverage($1, null, 'record')");
        admin.retry_on_rollback(|| admin.execute(what, Operation::Relay, statement, target.slot())).await?;
    }
    let unread: Vec<String> = additions.unread.iter().map(ToString::to_string).collect();
    record::update(admin, target.slot(), listed, Writer::Init, |table| {
        let (was_read, facts) = (!unread.iter().any(|name| name == table.name), table.facts);
        Some(match listed.get(table.name) {
            Some(listing) => {
                Event::Listed { listing, was_read, relay_mapping: record.mapping.as_deref(), facts }
            }
            None => Event::Omitted(facts),
        })
    })
    .await?;
    let lacks_route = |name: &&String| record.entries.get(*name).is_none_or(|entry| entry.route.is_none());
    Ok(omitted().filter(lacks_route).filter_map(|name| name.parse().ok()).collect())
}

/// Waits up to `limit` until the relay reads all listed tables, unless its settings rule that out. The events of those that
/// it does not read are a gap from then on.
pub async fn wait_until_read(
    admin: &Admin,
    target: &RelayTarget,
    listed: &Listed,
    limit: Duration,
) -> Result<(), Error> {
    let deadline = Instant::now() + limit;
    loop {
        let Some(record) = Record::read(admin, target.slot()).await? else { return Ok(()) };
        let facts = record::facts(admin, target.slot(), listed.routes.keys()).await?;
        if facts.values().all(|facts| facts.is_read) {
            return Ok(());
        }
        if record.mapping.as_ref() != Some(&listed.mapping) || Instant::now() >= deadline {
            let waited =
                |table: record::Table<'_>| listed.get(table.name).map(|_| Event::Waited(table.facts));
            return record::update(admin, target.slot(), listed, Writer::Init, waited).await.map(drop);
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Gives up the rows that these tables had when they were added, although the relay has not begun to read them.
pub async fn skip_existing_rows(
    admin: &Admin,
    target: &RelayTarget,
    listed: &Listed,
    tables: &[String],
) -> Result<(), Error> {
    let skipped =
        |table: record::Table<'_>| tables.iter().any(|name| name == table.name).then_some(Event::Skipped);
    record::update(admin, target.slot(), listed, Writer::Init, skipped).await.map(drop)
}

/// Records the settings of the relay that has just taken the slot or the lease. Returns whether the record has changed.
pub async fn record_takeover(
    admin: &Admin,
    target: &RelayTarget,
    listed: &Listed,
    inspection: &Inspection,
) -> Result<bool, Error> {
    let outboxes: Vec<_> = listed.routes.keys().cloned().collect();
    payloads::record(admin, target.slot(), &outboxes, target.archive.as_ref()).await?;
    let polls = inspection.source().kind() == Source::Polling;
    record::update(admin, target.slot(), listed, Writer::Relay, |table| match listed.get(table.name) {
        Some(listing) => Some(Event::TakenOver(listing)),
        None => polls.then_some(Event::PolledUnlisted),
    })
    .await
}
