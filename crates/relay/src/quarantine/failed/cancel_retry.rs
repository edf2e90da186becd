//! Cancels the retry of rows that a request of a release or a schema before 0.4 parks or discards.
//!
//! The request runs only when none of its rows is in flight. A row that gets confirmed is therefore marked
//! `delivered`, and any other is not sent again. All loaded rows of an aggregate are dropped together, and those
//! that remain released are read again in order.
//!
//! Erasing or cancelling a waiting row changes it with SQL and submits a discard, which drops the copy in memory.

use std::collections::HashSet;

use crate::outbox::OperatorAction;
use crate::publish::{RetriedRow, Scheduler};
use crate::quarantine::Quarantine;

impl Quarantine {
    pub(crate) fn cancel_retries(&mut self, scheduler: &mut Scheduler) {
        if let Some((action, request)) = self.tasks.start_cancel() {
            let rows = scheduler.retried_rows();
            let keys: HashSet<_> = request.aggregates.iter().collect();
            let positions: HashSet<_> = request.positions.iter().collect();
            let loaded: HashSet<_> = rows.iter().map(|(_, row)| &row.position).collect();
            // Parking a row parks its whole aggregate. Only the table knows the aggregate of a row that is not
            // loaded, so in that case every retry is cancelled.
            let all = action == OperatorAction::Park && !positions.is_subset(&loaded);
            let is_affected = |row: &RetriedRow| {
                let with_aggregate = all || row.order_key.is_some_and(|key| keys.contains(&key));
                positions.contains(&row.position) || (with_aggregate && !row.is_waiting)
            };
            scheduler.cancel(&rows.iter().filter(|(_, row)| is_affected(row)).map(|(id, _)| *id).collect());
        }
    }
}
