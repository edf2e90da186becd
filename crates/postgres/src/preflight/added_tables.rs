//! Lets the relay that has the slot read a new outbox table before a relay with the new configuration takes over.
//!
//! A slot passes the rows of every table that its reader does not know. `init` therefore announces the tables that it adds,
//! and the running relay starts a new session that includes them. It does so only if it would build the same messages as its
//! successor, which it tells from a hash of the mapping.
//!
//! An announcement proves nothing. The relay records the table's coverage when it starts that session, so earlier rows are a
//! gap as usual. A polling relay needs none of this, because it sends the rows of every table that has its trigger.

use std::time::{Duration, Instant};

use tokio_postgres::types::Type;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::inspect::Inspection;
use crate::preflight::recorded_relays::RecordedRelays;
use crate::preflight::run::inspect;
use crate::sql::target::{RelayTarget, TableName};

const POLL: Duration = Duration::from_millis(100);

/// Returns the target's tables that its relay does not read. That is none if the relay is new or its tables are unknown.
pub async fn unread(admin: &Admin, target: &RelayTarget) -> Result<Vec<TableName>, Error> {
    let relays = RecordedRelays::read(admin, target).await?.relays;
    let Some(relay) = relays.iter().find(|relay| relay.slot == target.slot() && relay.has_tables) else {
        return Ok(Vec::new());
    };
    Ok(target.tables().iter().filter(|table| !relay.listed.contains(table)).cloned().collect())
}

/// Announces the tables `added`, and withdraws earlier announcements of tables that the target lacks.
pub async fn announce(
    admin: &Admin,
    target: &RelayTarget,
    added: &[TableName],
    mapping: &str,
) -> Result<(), Error> {
    let (slot, configured, added) = (target.slot(), names(target.tables()), names(added));
    let parameters: [Parameter<'_>; 4] = [
        (&slot, Type::TEXT),
        (&configured, Type::TEXT_ARRAY),
        (&added, Type::TEXT_ARRAY),
        (&mapping, Type::TEXT),
    ];
    let (what, statement) = ("announce the added tables", include_str!("added_tables/announce.sql"));
    admin.query_within(what, Operation::Relay, QUERY_TIMEOUT, statement, &parameters).await.map(drop)
}

/// Returns whether the relay has begun to read all of the target's tables within `limit`.
pub async fn wait_until_read(admin: &Admin, target: &RelayTarget, limit: Duration) -> Result<bool, Error> {
    let deadline = Instant::now() + limit;
    while !unread(admin, target).await?.is_empty() {
        if Instant::now() >= deadline {
            return Ok(false);
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(true)
}

/// Returns the announced tables that have this `mapping`, other than those of the target.
pub fn announced(inspection: &Inspection, target: &RelayTarget, mapping: &str) -> Vec<TableName> {
    let added = inspection.coverage.iter().flat_map(|coverage| &coverage.added);
    let tables = added.filter(|(_, hash)| *hash == mapping).filter_map(|(name, _)| name.parse().ok());
    tables.filter(|table| !target.tables().contains(table)).collect()
}

/// Returns the target with the `announced` tables. If one of them cannot be read, for example because its migration was
/// undone, the target stays as it is.
pub async fn extend(
    admin: &Admin,
    target: &RelayTarget,
    announced: &[TableName],
) -> Result<RelayTarget, Error> {
    if announced.is_empty() {
        return Ok(target.clone());
    }
    let extended = target.with_tables([target.tables(), announced].concat());
    let inspection = inspect(admin, &extended).await?;
    if let Err(problem) = inspection.check(&extended).and(inspection.check_columns(&extended)) {
        tracing::warn!("the tables that init has added are not read: {}", problem.what);
        return Ok(target.clone());
    }
    tracing::info!("this relay also reads the tables that init has added: {}", names(announced).join(", "));
    Ok(extended)
}

/// Ends the announcements of the target's own tables, so that they can later be removed through the configuration. Only the
/// holder of the slot may call this.
pub async fn finish_handover(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<(), Error> {
    let (slot, configured) = (target.slot(), names(target.tables()));
    let mut added = inspection.coverage.iter().flat_map(|coverage| coverage.added.keys());
    if !added.any(|name| configured.contains(name)) {
        return Ok(());
    }
    let parameters: [Parameter<'_>; 2] = [(&slot, Type::TEXT), (&configured, Type::TEXT_ARRAY)];
    let (what, statement) = ("record the handover", include_str!("added_tables/finish.sql"));
    admin.query_within(what, Operation::Relay, QUERY_TIMEOUT, statement, &parameters).await.map(drop)
}

fn names(tables: &[TableName]) -> Vec<String> {
    tables.iter().map(ToString::to_string).collect()
}
