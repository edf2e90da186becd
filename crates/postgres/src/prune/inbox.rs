//! Deletes old inbox rows.
//!
//! Completed rows are deleted only through `postrider.inbox_prune`, which enforces the duplicate window.
//! Failed rows do not prevent duplicates, so their age alone decides.

use std::time::Duration;

use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::connect::admin::Admin;
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::sql::quote::interval_text;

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

impl Prunable {
    fn age(&self) -> String {
        interval_text(self.older_than)
    }
}

/// The most rows of one consumer that a transaction deletes.
const BATCH: i32 = 1000;

/// The limit for a statement, which may have to count millions of rows.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(3600);

/// Leaves the planner only the order of an index. The statistics of an inbox are often stale, and they cannot tell how
/// many rows a consumer has whose name is found during the statement.
const BY_INDEX: &str = "set local enable_seqscan = off; set local enable_bitmapscan = off;
    set local enable_sort = off; set local enable_incremental_sort = off";

/// Counts the rows that would be pruned.
pub async fn inbox_prunable(admin: &Admin, rows: &Prunable) -> Result<u64, Error> {
    let statement = if rows.failed {
        include_str!("inbox/count_failed.sql")
    } else {
        include_str!("inbox/count_completed.sql")
    };
    let age = rows.age();
    let parameters: [Parameter<'_>; 2] = [(&rows.consumer, Type::TEXT), (&age, Type::TEXT)];
    let counted =
        query_by_index(admin, "count inbox rows", Operation::ReadInbox, statement, &parameters).await?;
    Ok(counted[0].get::<_, i64>("rows").cast_unsigned())
}

/// Deletes all selected rows, and returns their number. `on_progress` gets the number so far after each batch.
pub async fn prune_inbox(
    admin: &Admin,
    rows: &Prunable,
    on_progress: &mut (dyn FnMut(u64) + Send),
) -> Result<u64, Error> {
    let (mut total, mut reached) = (0, None);
    loop {
        let deleted = delete_batch(admin, rows, &mut reached).await?;
        total += deleted;
        on_progress(total);
        // The rows of a busy consumer keep coming of age, so there may never be an empty batch.
        if deleted < BATCH.unsigned_abs().into() {
            return Ok(total);
        }
    }
}

/// Deletes one batch and returns its size. For failed rows, it starts at the time `reached` and advances it. Fails if the
/// age is inside a consumer's duplicate window.
pub(crate) async fn delete_batch(
    admin: &Admin,
    rows: &Prunable,
    reached: &mut Option<String>,
) -> Result<u64, Error> {
    let age = rows.age();
    let parameters: [Parameter<'_>; 4] =
        [(&rows.consumer, Type::TEXT), (&age, Type::TEXT), (&BATCH, Type::INT4), (&*reached, Type::TEXT)];
    let (operation, statement, parameters) = if rows.failed {
        (Operation::DeleteInbox, include_str!("inbox/failed.sql"), &parameters[..])
    } else {
        (Operation::CallInbox, include_str!("inbox/completed.sql"), &parameters[..3])
    };
    let result = query_by_index(admin, "prune the inbox", operation, statement, parameters).await?;
    *reached = result[0].get("reached");
    Ok(result[0].get::<_, i64>("deleted").cast_unsigned())
}

/// Runs a statement on the inbox in a transaction of its own, with plans that follow its indexes.
pub async fn query_by_index(
    admin: &Admin,
    what: &str,
    operation: Operation,
    statement: &str,
    parameters: &[Parameter<'_>],
) -> Result<Vec<Row>, Error> {
    admin.begin(what).await?;
    let rows = async {
        admin.batch(what, operation, BY_INDEX).await?;
        admin.query_within(what, operation, STATEMENT_TIMEOUT, statement, parameters).await
    };
    match rows.await {
        Ok(rows) => admin.end(what, "commit").await.map(|()| rows),
        Err(error) => {
            // If the rollback fails, the connection is gone and the server rolls back.
            let _ = admin.end(what, "rollback").await;
            Err(error)
        }
    }
}
