//! Queries behind `postrider inbox list`, `show`, `retry` and `discard`.

use serde::Serialize;
use tokio_postgres::Row;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::sql::schema::RELATION;

/// A message in an inbox; its fields are the keys of `--json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct InboxRow {
    /// The consumer's name.
    pub consumer: String,
    /// The sender's name. Empty if message ids are unique across senders.
    pub source: String,
    /// Its id.
    pub message_id: String,
    /// `received`, `processing`, `reconcile` (its lease expired), `failed` or `completed`.
    pub status: String,
    /// How often it was tried.
    pub attempts: i32,
    /// The current or last lease holder in two-phase handling.
    pub lease_owner: Option<String>,
    /// When it was first seen (RFC 3339, as all times here).
    pub received_at: String,
    /// When it was completed.
    pub completed_at: Option<String>,
    /// The outcome that the worker recorded.
    pub outcome: Option<String>,
    /// The most recent error.
    pub last_error: Option<String>,
}

/// All columns of an inbox row. Its fields are the keys of `inbox show --json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct InboxRecord {
    /// The columns that `inbox list` also shows.
    #[serde(flatten)]
    pub row: InboxRow,
    /// The hash of its content, in hexadecimal digits; none if it was claimed without content.
    pub content_sha256: Option<String>,
    /// When the lease expires.
    pub lease_until: Option<String>,
    /// The fencing token, which counts the leases granted.
    pub fence: i64,
}

/// Selects inbox messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InboxFilter {
    /// Matches only this consumer.
    pub consumer: Option<String>,
    /// Matches only this message id.
    pub message_id: Option<String>,
    /// Includes completed messages.
    pub completed: bool,
}

/// The select list for [`InboxRow`].
const COLUMNS: &str = r#"consumer, source, message_id,
    case when status = 'processing' and lease_until <= clock_timestamp() then 'reconcile' else status end,
    attempts, lease_owner,
    to_char(received_at at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"'),
    to_char(completed_at at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"'), outcome, last_error"#;

/// A subquery for the rows with message id $2. No index starts with the id, so it emulates a skip scan: one
/// primary key lookup per distinct consumer and source.
const BY_MESSAGE_ID: &str = "(
    with recursive place (at_consumer, at_source) as (
        (select consumer, source from postrider.inbox order by consumer, source limit 1)
        union all
        select following.consumer, following.source from place, lateral (
            select consumer, source from postrider.inbox
            where (consumer, source) > (at_consumer, at_source) order by consumer, source limit 1) following)
    select found.* from place, lateral (
        select * from postrider.inbox
        where consumer = at_consumer and source = at_source and message_id = $2 limit 1) found) inbox";

const RETRY: &str = "
    update postrider.inbox set status = 'received', attempts = 0, lease_until = null
    where consumer = $1 and source = $2 and message_id = $3
        and (status = 'failed' or status = 'processing' and lease_until <= clock_timestamp())
    returning 1";

/// Never deletes a completed message or one with an active lease.
const DISCARD: &str = "
    delete from postrider.inbox
    where consumer = $1 and source = $2 and message_id = $3
        and (status in ('received', 'failed') or status = 'processing' and lease_until <= clock_timestamp())
    returning 1";

impl Admin {
    /// Whether this database has an inbox.
    pub async fn has_inbox(&self) -> Result<bool, Error> {
        self.exists("look for the inbox", Operation::ReadInbox, RELATION, &["inbox"]).await
    }

    /// Lists up to `limit` matching messages, oldest first.
    pub async fn inbox_rows(&self, filter: &InboxFilter, limit: u32) -> Result<Vec<InboxRow>, Error> {
        let rows = if filter.message_id.is_some() { BY_MESSAGE_ID } else { "postrider.inbox" };
        let statement = format!(
            "select {COLUMNS} from {rows}
             where ($1 is null or consumer = $1) and ($2 is null or message_id = $2)
                 and ($3 = 'all' or status <> 'completed')
             order by received_at limit $4::int"
        );
        let completed = if filter.completed { "all" } else { "" };
        let limit = limit.to_string();
        let parameters =
            [filter.consumer.as_deref(), filter.message_id.as_deref(), Some(completed), Some(&limit)];
        let rows =
            self.query_nullable("read the inbox", Operation::ReadInbox, &statement, &parameters).await?;
        Ok(rows.iter().map(row).collect())
    }

    /// Returns a consumer's messages with this id, from one source or from all.
    pub async fn inbox_records(
        &self,
        consumer: &str,
        message_id: &str,
        source: Option<&str>,
    ) -> Result<Vec<InboxRecord>, Error> {
        let statement = format!(
            "select {COLUMNS}, encode(content_sha256, 'hex'),
                 to_char(lease_until at time zone 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"'), fence
             from {BY_MESSAGE_ID}
             where consumer = $1 and ($3 is null or source = $3)
             order by source limit 100"
        );
        let parameters = [Some(consumer), Some(message_id), source];
        let rows =
            self.query_nullable("read the inbox", Operation::ReadInbox, &statement, &parameters).await?;
        let record = |found: &Row| InboxRecord {
            row: row(found),
            content_sha256: found.get(10),
            lease_until: found.get(11),
            fence: found.get(12),
        };
        Ok(rows.iter().map(record).collect())
    }

    /// Resets the attempts of a message that failed or whose lease expired. Returns false if there is no such
    /// message.
    pub async fn inbox_retry(&self, consumer: &str, source: &str, message_id: &str) -> Result<bool, Error> {
        let parameters = [consumer, source, message_id];
        self.exists("change the inbox", Operation::ChangeInbox, RETRY, &parameters).await
    }

    /// Deletes a message that is neither completed nor leased. Returns false if there is no such message.
    pub async fn inbox_discard(&self, consumer: &str, source: &str, message_id: &str) -> Result<bool, Error> {
        let parameters = [consumer, source, message_id];
        self.exists("discard a row of the inbox", Operation::DeleteInbox, DISCARD, &parameters).await
    }
}

fn row(row: &Row) -> InboxRow {
    InboxRow {
        consumer: row.get(0),
        source: row.get(1),
        message_id: row.get(2),
        status: row.get(3),
        attempts: row.get(4),
        lease_owner: row.get(5),
        received_at: row.get(6),
        completed_at: row.get(7),
        outcome: row.get(8),
        last_error: row.get(9),
    }
}
