//! Follows and erases messages in the inbox of one consumer, for `postrider find` and `postrider erase`.

use std::collections::HashMap;

use postrider_postgres::connect::client::Parameter;
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::prune::inbox::query_by_index;
use postrider_postgres::quarantine::view::SCAN_TIMEOUT;
use postrider_postgres::{Admin, Error};
use postrider_relay::AggregateKey;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::deferred::{escaped_name, stored_names};

/// Returns the consumers of a database that have deferred a message with one of these ids or of these aggregates.
pub(crate) async fn deferring(
    admin: &Admin,
    ids: &[&str],
    aggregates: &[AggregateKey],
) -> Result<Vec<String>, Error> {
    let names: Vec<String> = aggregates.iter().flat_map(stored_names).collect();
    let parameters: [Parameter<'_>; 2] = [(&ids, Type::TEXT_ARRAY), (&names, Type::TEXT_ARRAY)];
    let statement = include_str!("consumer/deferring.sql");
    let rows = query_by_index(admin, "read the inbox", Operation::ReadInbox, statement, &parameters).await?;
    Ok(rows.iter().map(|row| row.get("consumer")).collect())
}

/// The records of one consumer for the messages of one sender.
pub(crate) struct ConsumerInbox {
    pub(crate) admin: Admin,
    pub(crate) consumer: String,
    pub(crate) source: String,
}

/// What an inbox has of a message. A deferred message takes precedence over a row that is not completed.
#[derive(Debug)]
pub(crate) struct Progress {
    /// The status of its row, or else its state as a deferred message.
    pub(crate) status: String,
    pub(crate) is_discarded: bool,
    /// The number of a stopped message that has its id and other content.
    pub(crate) mismatch: Option<i64>,
    /// The message that has failed, which is the first of the aggregate if this one is blocked.
    pub(crate) failed_id: String,
    pub(crate) reason: Option<String>,
    pub(crate) attempts: i32,
    /// The start of that message's last error.
    pub(crate) error: Option<String>,
}

impl ConsumerInbox {
    /// Returns the records of those ids that the inbox has.
    pub(crate) async fn progress(&self, ids: &[&str]) -> Result<HashMap<String, Progress>, Error> {
        let progress = |row: &Row| Progress {
            status: row.get("status"),
            is_discarded: row.get("is_discarded"),
            mismatch: row.get("mismatch"),
            failed_id: row.get("failed_id"),
            reason: row.get("reason"),
            attempts: row.get("attempts"),
            error: row.get("error"),
        };
        let rows = self.read(include_str!("consumer/progress.sql"), &[(&ids, Type::TEXT_ARRAY)]).await?;
        Ok(rows.iter().map(|row| (row.get("id"), progress(row))).collect())
    }

    /// Returns the numbers of the deferred messages with these ids or of these aggregates. The last one of each aggregate comes
    /// first, because a consumer would handle the follower of a discarded head.
    pub(crate) async fn deferred(
        &self,
        ids: &[&str],
        aggregates: &[AggregateKey],
    ) -> Result<Vec<i64>, Error> {
        let names: Vec<String> = aggregates.iter().flat_map(stored_names).collect();
        let more: [Parameter<'_>; 2] = [(&ids, Type::TEXT_ARRAY), (&names, Type::TEXT_ARRAY)];
        let rows = self.read(include_str!("consumer/deferred.sql"), &more).await?;
        Ok(rows.iter().map(|row| row.get("number")).collect())
    }

    /// Makes every delivery of this message a duplicate.
    pub(crate) async fn refuse(&self, id: &str) -> Result<(), Error> {
        self.change(include_str!("consumer/refuse.sql"), &[(&id, Type::TEXT)]).await
    }

    /// Lets an aggregate continue after this sequence number, whichever lower ones are missing.
    pub(crate) async fn skip_through(&self, aggregate: &AggregateKey, seq: i64) -> Result<(), Error> {
        let (name, next) = (escaped_name(aggregate), seq.saturating_add(1));
        let statement = "select postrider.inbox_resynchronise($1, $3, $4, $2) from set_config('lock_timeout', '30s', true)";
        self.change(statement, &[(&name, Type::TEXT), (&next, Type::INT8)]).await
    }

    /// Lets an aggregate pass this one number when it gets there. With `is_first`, the aggregate begins at this number unless the
    /// inbox knows it.
    pub(crate) async fn skip(&self, aggregate: &AggregateKey, seq: i64, is_first: bool) -> Result<(), Error> {
        let name = escaped_name(aggregate);
        let more: [Parameter<'_>; 3] = [(&name, Type::TEXT), (&seq, Type::INT8), (&is_first, Type::BOOL)];
        self.change(include_str!("consumer/skip.sql"), &more).await
    }

    /// Whether the inbox has a sequence number for the aggregate.
    pub(crate) async fn has_sequence(&self, aggregate: &AggregateKey) -> Result<bool, Error> {
        let statement =
            "select from postrider.inbox_sequence where consumer = $1 and source = $2 and aggregate = $3";
        Ok(!self.read(statement, &[(&escaped_name(aggregate), Type::TEXT)]).await?.is_empty())
    }

    /// Retries the aggregate's first deferred message if that has been waiting for a lower number.
    pub(crate) async fn retry_early(&self, aggregate: &AggregateKey) -> Result<(), Error> {
        self.change(include_str!("consumer/retry_early.sql"), &[(&escaped_name(aggregate), Type::TEXT)]).await
    }

    async fn read(&self, statement: &str, more: &[Parameter<'_>]) -> Result<Vec<Row>, Error> {
        query_by_index(&self.admin, "read the inbox", Operation::ReadInbox, statement, &self.parameters(more))
            .await
    }

    async fn change(&self, statement: &str, more: &[Parameter<'_>]) -> Result<(), Error> {
        let parameters = self.parameters(more);
        let query = || {
            self.admin.query_within(
                "change the inbox",
                Operation::ChangeInbox,
                SCAN_TIMEOUT,
                statement,
                &parameters,
            )
        };
        self.admin.retry_on_rollback(query).await.map(drop)
    }

    /// The first two parameters of each statement are the consumer and the source.
    fn parameters<'a>(&'a self, more: &[Parameter<'a>]) -> Vec<Parameter<'a>> {
        let own: [Parameter<'a>; 2] = [(&self.consumer, Type::TEXT), (&self.source, Type::TEXT)];
        [&own, more].concat()
    }
}
