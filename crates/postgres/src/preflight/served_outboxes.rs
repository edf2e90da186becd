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

/// Adds an outbox to the inbox's record. Requires the current schema of the inbox.
pub async fn add(inbox: &Admin, consumer: &str, outbox: &ServedOutbox) -> Result<(), Error> {
    let parameters = [consumer, &outbox.identity, &outbox.relay, &outbox.database];
    inbox.query("record the outbox in the inbox", Operation::ChangeInbox, INSERT, &parameters).await.map(drop)
}
