//! The table `postrider.inbox_outbox`, in which an inbox records the outboxes that each of its consumers serves.
//!
//! The inbox of a release before 0.15.0 lacks the table, and has no records.

use tokio_postgres::Row;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::has_own_table;

const READ: &str =
    "select identity::text, relay, database from postrider.inbox_outbox where consumer = $1 order by 2, 3";

const INSERT: &str =
    "insert into postrider.inbox_outbox (consumer, identity, relay, database) values ($1, $2::uuid, $3, $4)
    on conflict do nothing";

/// The outbox's schema of release 0.14 lacks the column.
const PREDATES_LINK: &str = "select from postrider.consumer c
    where slot = $1 and name = $2 and to_jsonb(c) -> 'predates_link' is distinct from 'false'";

/// Finds the consumers of a relay that have `predates_link` set. It returns no row if the schema lacks that column.
const HAS_UNLINKED: &str =
    "select from postrider.consumer c where slot = $1 and to_jsonb(c) -> 'predates_link' = 'true'";

/// An outbox whose events a consumer gets.
#[derive(Clone, Debug)]
pub struct ServedOutbox {
    /// The identity of its relay.
    pub identity: String,
    /// That relay's name. It only helps an operator to recognize the outbox.
    pub relay: String,
    /// The name of its database, likewise.
    pub database: String,
}

/// Returns the outboxes that the inbox records for a consumer.
pub async fn read(inbox: &Admin, consumer: &str) -> Result<Vec<ServedOutbox>, Error> {
    if !has_own_table(inbox, "inbox_outbox").await? {
        return Ok(Vec::new());
    }
    let rows = inbox.query("read the inbox's outboxes", Operation::ReadInbox, READ, &[consumer]).await?;
    let outbox = |row: &Row| ServedOutbox {
        identity: row.get("identity"),
        relay: row.get("relay"),
        database: row.get("database"),
    };
    Ok(rows.iter().map(outbox).collect())
}

/// Adds an outbox to the inbox's record. Returns false if the inbox is too old for that.
pub async fn add(inbox: &Admin, consumer: &str, outbox: &ServedOutbox) -> Result<bool, Error> {
    if !has_own_table(inbox, "inbox_outbox").await? {
        return Ok(false);
    }
    let parameters = [consumer, &outbox.identity, &outbox.relay, &outbox.database];
    inbox
        .query("record the outbox in the inbox", Operation::ChangeInbox, INSERT, &parameters)
        .await
        .map(|_| true)
}

/// Whether release 0.14 has set the consumer up, and the outbox has not been recorded in its inbox since.
pub async fn predates_link(outbox: &Admin, slot: &str, consumer: &str) -> Result<bool, Error> {
    Ok(has_own_table(outbox, "consumer").await?
        && outbox.exists("read the consumers", Operation::Operate, PREDATES_LINK, &[slot, consumer]).await?)
}

/// Makes [`predates_link`] false. Requires the current schema.
pub async fn record_link(outbox: &Admin, slot: &str, consumer: &str) -> Result<(), Error> {
    let statement =
        "update postrider.consumer set predates_link = false where slot = $1 and name = $2 and predates_link";
    outbox.query("record the consumer", Operation::Operate, statement, &[slot, consumer]).await.map(drop)
}

/// Makes [`predates_link`] false for all consumers of a relay that has just been set up. Their records belong to a relay that
/// was removed, for example from a copy of the database. Their inboxes may therefore serve a different outbox.
pub async fn require_links(outbox: &Admin, slot: &str) -> Result<(), Error> {
    if has_own_table(outbox, "consumer").await?
        && outbox.exists("read the consumers", Operation::Relay, HAS_UNLINKED, &[slot]).await?
    {
        let statement = "update postrider.consumer set predates_link = false where slot = $1";
        outbox.execute("record the consumers", Operation::Relay, statement, slot).await?;
    }
    Ok(())
}
