//! Runs the tasks on spilled and scheduled rows, which have the states `waiting` and `scheduled`.
//!
//! Their number can go from none to millions and back between two runs of ANALYZE, so no statement here relies on
//! statistics: see [`INDEX_SCANS_ONLY`].

mod cancel;
pub(crate) mod due_times;
mod finish;
mod read;
mod survey;

use postrider_relay::quarantine::task::{RowCounts, Survey, Task};
use tokio_postgres::Row;

use crate::sql::position::RowError;
use crate::sql::state::RowState::{Scheduled, Waiting};
use crate::sql::state::UNDELIVERED;
use crate::sql::text::{Sql, sql};

pub use cancel::{CANCELLED, EVENT_OR_REPLAY_CANCELLED};
pub use due_times::looks_like_due_time;

/// Makes the planner follow an index in its order, which costs the same however many rows are waiting. The penalty
/// for an unavoidable sort would otherwise start the JIT compiler.
pub(super) const INDEX_SCANS_ONLY: &str = "
set local enable_seqscan = off; set local enable_bitmapscan = off; set local enable_sort = off; set local jit = off;";

/// Aggregates rows with the columns `state` and `size` for [`counts`].
pub(super) static COUNTS: Sql = sql! {"
count(*) filter (where state in {UNDELIVERED}) as quarantined, count(*) filter (where state = {Waiting}) as spilled,
coalesce(sum(size) filter (where state = {Waiting}), 0)::bigint as spilled_bytes,
count(*) filter (where state = {Scheduled}) as scheduled"};

/// An SQL condition that holds if `task` has to lock the relay's row. `slot` is an SQL literal.
///
/// A row lock writes WAL, so the tasks that repeat on an idle server take it only if they have something to change.
pub(super) fn needs_lock(task: &Task, slot: &str) -> String {
    match task {
        // No further row becomes due, because `now()` is the start of the transaction.
        Task::ReadDue { .. } => format!(
            "(select due_at from postrider.quarantine where slot = {slot} and state = {Scheduled}
              order by due_at limit 1) <= now()"
        ),
        Task::Survey(Survey { cancellations_after: Some(number), .. }) => {
            format!("(select max(number) from postrider.cancellation) > {number}")
        }
        Task::Survey(_) | Task::Recount { .. } => "false".to_owned(),
        _ => "true".to_owned(),
    }
}

/// Decodes a result row of [`COUNTS`].
pub(super) fn counts(row: &Row) -> Result<RowCounts, RowError> {
    Ok(RowCounts {
        quarantined: row.try_get("quarantined")?,
        spilled: row.try_get("spilled")?,
        spilled_bytes: row.try_get("spilled_bytes")?,
        scheduled: row.try_get("scheduled")?,
    })
}
