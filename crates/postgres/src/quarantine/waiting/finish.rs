//! Records what became of waiting rows and of replayed events: delivered rows are deleted, failed rows are parked,
//! and each replay's counts grow.

use postrider_relay::Position;
use postrider_relay::quarantine::task::{ReplayProgress, RowCounts};
use postrider_relay::quarantine::{FailedRetry, Scope};
use tokio_postgres::types::Type;

use super::{COUNTS, counts};
use crate::error::Error;
use crate::quarantine::store::SIZE;
use crate::quarantine::{Parameter, Transaction};
use crate::sql::position;
use crate::sql::state::DEFERRED;
use crate::sql::state::RowState::{Delivered, Parked, Waiting};

/// The rows `q` at the positions in $2 and $3, with their number `at` in those arrays.
const NAMED: &str = "
unnest($2, $3) with ordinality n (commit_lsn, index, at)
cross join lateral (
  select ctid as place, state, scope, aggregate_key from postrider.quarantine
  where slot = $1 and commit_lsn = n.commit_lsn and index = n.index limit 1) q";

impl Transaction<'_> {
    pub(in crate::quarantine) async fn finish(
        &self,
        delivered: &[Position],
        failed: &[(FailedRetry, Scope)],
        replays: &[ReplayProgress],
    ) -> Result<(), Error> {
        if !delivered.is_empty() {
            self.record_deliveries(delivered).await?;
        }
        if !failed.is_empty() {
            self.park_failed(failed).await?;
        }
        if !replays.is_empty() {
            let column = |value: fn(&ReplayProgress) -> i64| replays.iter().map(value).collect::<Vec<_>>();
            let columns = [
                column(|replay| replay.id),
                column(|replay| replay.done.cast_signed()),
                column(|replay| replay.unrouted.cast_signed()),
                column(|replay| replay.handled.cast_signed()),
            ];
            self.execute(
                include_str!("add_progress.sql"),
                &columns.each_ref().map(|column| (column as _, Type::INT8_ARRAY)),
            )
            .await?;
        }
        Ok(())
    }

    async fn record_deliveries(&self, delivered: &[Position]) -> Result<(), Error> {
        let (lsns, indexes) = position::of_all(delivered);
        let named: [Parameter<'_>; 2] = [(&lsns, Type::PG_LSN_ARRAY), (&indexes, Type::INT8_ARRAY)];
        let delete = format!(
            "delete from postrider.quarantine
             where ctid = any (array(select q.place from {NAMED} where q.state in {DEFERRED}))
             returning state, {SIZE} as size"
        );
        if usize::try_from(self.remove(&delete, &named).await?) == Ok(delivered.len()) {
            return Ok(());
        }
        // An operator may have released, cancelled or erased a row while its event was at the broker. The confirm
        // overrides that, and the row is kept because the command reads the result from it.
        let update = format!(
            "update postrider.quarantine p set state = {Delivered}, changed_at = now()
             from {NAMED} where p.ctid = q.place and q.state <> {Delivered} returning q.state, 0 as size"
        );
        let statement = format!("with updated as ({update}) select {COUNTS} from updated");
        let marked = self.query(&statement, &named, counts).await?.pop().unwrap_or_default();
        self.count(RowCounts { quarantined: -marked.quarantined, ..RowCounts::default() });
        Ok(())
    }

    async fn park_failed(&self, failed: &[(FailedRetry, Scope)]) -> Result<(), Error> {
        let (lsns, indexes): (Vec<_>, Vec<_>) =
            failed.iter().map(|(row, _)| position::of(row.position)).unzip();
        let reasons: Vec<_> = failed.iter().map(|(row, _)| row.reason.as_str()).collect();
        let details: Vec<_> = failed.iter().map(|(row, _)| self.storable(&row.detail)).collect();
        let causes: Vec<_> = failed.iter().map(|(row, _)| row.cause.as_str()).collect();
        let scopes: Vec<_> = failed.iter().map(|(_, scope)| scope.as_str()).collect();
        let attempts: Vec<_> =
            failed.iter().map(|(row, _)| i32::try_from(row.attempts).unwrap_or(i32::MAX)).collect();
        let parameters: [Parameter<'_>; 7] = [
            (&lsns, Type::PG_LSN_ARRAY),
            (&indexes, Type::INT8_ARRAY),
            (&reasons, Type::TEXT_ARRAY),
            (&details, Type::TEXT_ARRAY),
            (&causes, Type::TEXT_ARRAY),
            (&scopes, Type::TEXT_ARRAY),
            (&attempts, Type::INT4_ARRAY),
        ];
        let heads = format!(
            "update postrider.quarantine p
             set state = {Parked}, reason = $4[n.at], detail = $5[n.at], cause = $6[n.at], scope = $7[n.at],
               attempts = $8[n.at], parked_at = now(), changed_at = now()
             from {NAMED} where p.ctid = q.place and q.state in {DEFERRED}
             returning q.state, {SIZE} as size"
        );
        // A row whose due time is not valid is independent of its aggregate, as it is when it is parked at once.
        let followers = format!(
            "update postrider.quarantine
             set state = {Parked}, parked_at = now(), changed_at = now(),
               scope = case reason when 'scheduled' then 'event' else scope end,
               cause = case reason when 'follower' then 'follower' else 'message' end,
               detail = case reason when 'follower' then 'an earlier event of its aggregate is parked' else detail end
             where slot = $1 and state = {Waiting}
               and aggregate_key = any (array(select q.aggregate_key from {NAMED} where q.scope = 'key'))
             returning {Waiting} as state, {SIZE} as size"
        );
        // A row that was erased meanwhile has kept its old scope, so the table alone cannot tell whether it blocks others.
        let blocking = failed.iter().filter(|(_, scope)| *scope == Scope::Key);
        let (lsns, indexes): (Vec<_>, Vec<_>) = blocking.map(|(row, _)| position::of(row.position)).unzip();
        let blocking: [Parameter<'_>; 2] = [(&lsns, Type::PG_LSN_ARRAY), (&indexes, Type::INT8_ARRAY)];
        let quarantined =
            self.remove(&heads, &parameters).await? + self.remove(&followers, &blocking).await?;
        self.count(RowCounts { quarantined, ..RowCounts::default() });
        Ok(())
    }

    /// Runs a statement that returns the former `state` and the `size` of rows that no longer wait, and returns their
    /// number.
    async fn remove(&self, statement: &str, parameters: &[Parameter<'_>]) -> Result<i64, Error> {
        let statement = format!("with removed as ({statement}) select {COUNTS} from removed");
        let RowCounts { spilled, spilled_bytes, scheduled, .. } =
            self.query(&statement, parameters, counts).await?.pop().unwrap_or_default();
        self.count(RowCounts {
            quarantined: 0,
            spilled: -spilled,
            spilled_bytes: -spilled_bytes,
            scheduled: -scheduled,
        });
        Ok(spilled + scheduled)
    }
}
