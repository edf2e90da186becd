//! Deletes old inbox rows.
//!
//! Completed rows are deleted only through `postrider.inbox_prune`, which enforces the duplicate window.
//! Failed rows do not prevent duplicates, so their age alone decides.

use std::time::Duration;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;

/// Selects the inbox rows to prune.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prunable {
    /// The minimum age. It is relative to the consumer's latest activity for completed rows, and to the time
    /// of first receipt for failed rows.
    pub older_than: Duration,
    /// Restricts pruning to one consumer.
    pub consumer: Option<String>,
    /// Prunes failed rows instead of completed ones.
    pub failed: bool,
}

const PRUNE: &str = "select postrider.inbox_prune($1::interval, consumer => $2)::text";

/// Deletes one batch, using the index `inbox_open`.
const PRUNE_FAILED: &str = "with gone as (
        delete from postrider.inbox where ctid = any (array(
            select ctid from postrider.inbox
            where status = 'failed' and received_at < clock_timestamp() - $1::interval
                and ($2 is null or consumer = $2)
            order by received_at limit 1000
            for update skip locked))
        returning 1)
    select count(*)::text from gone";

const COUNT_FAILED: &str = "select count(*)::text from postrider.inbox
    where status = 'failed' and received_at < clock_timestamp() - $1::interval and ($2 is null or consumer = $2)";

const COUNT: &str = "select coalesce(sum((
        select count(*) from postrider.inbox i
        where i.consumer = c.consumer and i.status = 'completed'
            and i.completed_at < postrider.inbox_horizon(c.consumer, $1::interval))), 0)::bigint::text
    from (select distinct consumer from postrider.inbox where $2 is null or consumer = $2) c";

impl Admin {
    /// Counts the rows that would be pruned.
    pub async fn inbox_prunable(&self, rows: &Prunable) -> Result<u64, Error> {
        let statement = if rows.failed { COUNT_FAILED } else { COUNT };
        rows.run(self, "count inbox rows", Operation::ReadInbox, statement).await
    }

    /// Deletes one batch and returns its size. Fails if the age is inside a consumer's duplicate window.
    pub async fn inbox_prune(&self, rows: &Prunable) -> Result<u64, Error> {
        let (statement, operation) =
            if rows.failed { (PRUNE_FAILED, Operation::DeleteInbox) } else { (PRUNE, Operation::CallInbox) };
        rows.run(self, "prune the inbox", operation, statement).await
    }
}

impl Prunable {
    /// Runs a statement that takes the age and the consumer, and returns a number of rows.
    async fn run(&self, admin: &Admin, what: &str, operation: Operation, sql: &str) -> Result<u64, Error> {
        let age = format!("{} seconds", self.older_than.as_secs());
        let rows =
            admin.query_nullable(what, operation, sql, &[Some(&age), self.consumer.as_deref()]).await?;
        Ok(rows.first().and_then(|row| row.get::<_, &str>(0).parse().ok()).unwrap_or(0))
    }
}
