//! What an inbox need not remember any longer.
//!
//! Invariant: a completed row goes only by `postrider.inbox_prune`, which minds the duplicate window; what failed goes
//! by its age alone, because it protects from nothing.

use std::time::Duration;

use tokio_postgres::Row;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;

/// Which rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prunable {
    /// Completed for longer than that, by the consumer's own activity; or first seen longer ago, of what failed.
    pub older_than: Duration,
    /// Only this consumer's.
    pub consumer: Option<String>,
    /// What failed instead of what is completed.
    pub failed: bool,
}

const PRUNE: &str = "select postrider.inbox_prune($1::interval, consumer => $2)::text";

/// As `postrider.inbox_prune` does it; `inbox_open` has them by their age.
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
    /// How many rows that is now.
    pub async fn inbox_prunable(&self, rows: &Prunable) -> Result<u64, Error> {
        let statement = if rows.failed { COUNT_FAILED } else { COUNT };
        let counted = self
            .inbox(
                "count in the inbox",
                Operation::ReadInbox,
                statement,
                &rows.parameters().each_ref().map(Option::as_deref),
            )
            .await?;
        Ok(number(&counted))
    }

    /// Deletes a batch of them; returns how many.
    ///
    /// # Errors
    /// Also if that reaches into a consumer's duplicate window.
    pub async fn inbox_prune(&self, rows: &Prunable) -> Result<u64, Error> {
        let (statement, operation) =
            if rows.failed { (PRUNE_FAILED, Operation::DeleteInbox) } else { (PRUNE, Operation::CallInbox) };
        let pruned = self
            .inbox(
                "prune the inbox",
                operation,
                statement,
                &rows.parameters().each_ref().map(Option::as_deref),
            )
            .await?;
        Ok(number(&pruned))
    }
}

impl Prunable {
    fn parameters(&self) -> [Option<String>; 2] {
        [Some(format!("{} seconds", self.older_than.as_secs())), self.consumer.clone()]
    }
}

fn number(rows: &[Row]) -> u64 {
    rows.first().and_then(|row| row.get::<_, &str>(0).parse().ok()).unwrap_or(0)
}
