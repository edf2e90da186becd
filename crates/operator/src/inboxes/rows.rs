//! Queries behind `postrider inbox list`, `show`, `retry` and `discard`.

use postrider_lookup::inbox::OTHERS_DISCARDED;
use postrider_postgres::connect::client::Parameter;
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::prune::inbox::query_by_index;
use postrider_postgres::sql::quote::quoted;
use postrider_postgres::{Admin, Error};
use serde::Serialize;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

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
    pub(crate) content_sha256: Option<String>,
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

const BY_ID: &str = include_str!("rows/by_id.sql");
const RETRY: &str = include_str!("rows/retry.sql");
const DISCARD: &str = include_str!("rows/discard.sql");

/// The result of [`inbox_remember`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remembered {
    /// The message is now completed with the outcome `discarded`.
    Discarded,
    /// A message with this id was already completed. It keeps its outcome.
    Completed,
    /// A worker has leased the message, so nothing was changed.
    Leased,
}

/// Lists up to `limit` matching messages, oldest first. Of the completed ones, it takes those that were completed first.
pub async fn inbox_rows(admin: &Admin, filter: &InboxFilter, limit: u32) -> Result<Vec<InboxRow>, Error> {
    let InboxFilter { consumer, message_id, completed } = filter;
    let rows = if let Some(id) = message_id {
        by_id(admin, consumer.as_deref(), None, id, *completed, limit).await?
    } else {
        let limit = i64::from(limit);
        let parameters: [Parameter<'_>; 3] =
            [(consumer, Type::TEXT), (completed, Type::BOOL), (&limit, Type::INT8)];
        let statement = include_str!("rows/oldest_first.sql");
        query_by_index(admin, "read the inbox", Operation::ReadInbox, statement, &parameters).await?
    };
    Ok(rows.iter().map(row).collect())
}

/// Returns a consumer's messages with this id, from one source or from all.
pub async fn inbox_records(
    admin: &Admin,
    consumer: &str,
    message_id: &str,
    source: Option<&str>,
) -> Result<Vec<InboxRecord>, Error> {
    let mut rows = by_id(admin, Some(consumer), source, message_id, true, 100).await?;
    rows.sort_by_cached_key(|row| row.get::<_, String>("source"));
    let record = |found: &Row| InboxRecord {
        row: row(found),
        content_sha256: found.get("content_sha256"),
        lease_until: found.get("lease_until"),
        fence: found.get("fence"),
    };
    Ok(rows.iter().map(record).collect())
}

/// Resets the attempts of a message that failed or whose lease expired. Returns false if there is no such
/// message.
pub async fn inbox_retry(
    admin: &Admin,
    consumer: &str,
    source: &str,
    message_id: &str,
) -> Result<bool, Error> {
    let parameters = [consumer, source, message_id];
    admin.exists("change the inbox", Operation::ChangeInbox, RETRY, &parameters).await
}

/// Deletes a message that is neither completed nor leased. Returns false if there is no such message.
pub async fn inbox_discard(
    admin: &Admin,
    consumer: &str,
    source: &str,
    message_id: &str,
) -> Result<bool, Error> {
    let parameters = [consumer, source, message_id];
    admin.exists("discard a row of the inbox", Operation::DeleteInbox, DISCARD, &parameters).await
}

/// Records a message as discarded, whether or not the inbox has a row for it.
pub(crate) async fn inbox_remember(
    admin: &Admin,
    consumer: &str,
    source: &str,
    message_id: &str,
) -> Result<Remembered, Error> {
    let run = async |statement: &str, parameters: &[&str]| {
        let changed =
            admin.exists("record the message as discarded", Operation::ChangeInbox, statement, parameters);
        changed.await.map_err(|error| {
            error.if_denied_on(&["inbox", "postrider"], |problem| {
                let role = quoted(&admin.server().user);
                problem.cure = vec![
                    format!("grant usage on schema postrider to {role}"),
                    format!("grant select, insert, update on postrider.inbox to {role}"),
                ];
            })
        })
    };
    let parameters = [consumer, source, message_id, OTHERS_DISCARDED];
    Ok(if run(include_str!("rows/remember.sql"), &parameters[..3]).await? {
        Remembered::Discarded
    } else if run(include_str!("rows/remember_others.sql"), &parameters).await? {
        Remembered::Completed
    } else {
        Remembered::Leased
    })
}

async fn by_id(
    admin: &Admin,
    consumer: Option<&str>,
    source: Option<&str>,
    message_id: &str,
    completed: bool,
    limit: u32,
) -> Result<Vec<Row>, Error> {
    let limit = i64::from(limit);
    let parameters: [Parameter<'_>; 5] = [
        (&consumer, Type::TEXT),
        (&source, Type::TEXT),
        (&message_id, Type::TEXT),
        (&completed, Type::BOOL),
        (&limit, Type::INT8),
    ];
    query_by_index(admin, "read the inbox", Operation::ReadInbox, BY_ID, &parameters).await
}

fn row(row: &Row) -> InboxRow {
    InboxRow {
        consumer: row.get("consumer"),
        source: row.get("source"),
        message_id: row.get("message_id"),
        status: row.get("status"),
        attempts: row.get("attempts"),
        lease_owner: row.get("lease_owner"),
        received_at: row.get("received_at"),
        completed_at: row.get("completed_at"),
        outcome: row.get("outcome"),
        last_error: row.get("last_error"),
    }
}
