//! Stores the result of retrying released rows: delivered, or parked again.

use postrider_relay::Position;
use postrider_relay::quarantine::FailedRetry;
use postrider_relay::quarantine::task::{RowCause, TaskOutput};
use tokio_postgres::types::Type;

use super::{Parameter, Transaction};
use crate::error::Error;
use crate::preflight::schema_level::SchemaLevel;
use crate::sql::position;
use crate::sql::state::RowState::{Delivered, Parked, Released};
use crate::sql::text::{Sql, sql};

/// Marks the row at position ($2, $3) as delivered. If $4 is true, this overrides a decision that came after
/// the row was read.
static DELIVERED: Sql = sql! {"
update postrider.quarantine set state = {Delivered}, changed_at = now()
where slot = $1 and commit_lsn = $2 and index = $3 and (state = {Released} or $4 and state <> {Delivered})"};

/// Parks the remaining released rows of aggregate $2.
static PARK_FOLLOWERS: Sql = sql! {"
update postrider.quarantine set state = {Parked}, changed_at = now()
where slot = $1 and aggregate_key = $2 and state = {Released} and scope = 'key'"};

impl Transaction<'_> {
    /// Marks confirmed rows as delivered.
    pub(super) async fn mark_delivered(&self, positions: &[Position]) -> Result<TaskOutput, Error> {
        let rows =
            self.for_each(&DELIVERED, positions, &[(&self.owner.follows_decisions, Type::BOOL)]).await?;
        Ok(TaskOutput::Changed { rows, aggregates: self.unblocked_aggregates(&[], positions).await? })
    }

    /// Parks a row whose retry failed, together with the rest of its aggregate.
    pub(super) async fn park_again(
        &self,
        row: &FailedRetry,
        cause: Option<RowCause>,
    ) -> Result<TaskOutput, Error> {
        let (commit_lsn, index) = position::of(row.position);
        let (attempts, detail) = (i64::from(row.attempts), self.storable(&row.detail));
        let parameters: [Parameter<'_>; 6] = [
            (&commit_lsn, Type::PG_LSN),
            (&index, Type::INT8),
            (&row.reason.as_str(), Type::TEXT),
            (&detail, Type::TEXT),
            (&attempts, Type::INT8),
            (&cause.map(RowCause::as_str), Type::TEXT),
        ];
        let set_cause = if self.schema >= SchemaLevel::SCHEDULING { "cause = $7," } else { "" };
        let statement = format!(
            "update postrider.quarantine
             set state = {Parked}, reason = $4, detail = $5, {set_cause} changed_at = now(),
               attempts = least(attempts::bigint + $6, 2147483647)::integer
             where slot = $1 and commit_lsn = $2 and index = $3 and state = {Released}
             returning case when scope = 'key' then aggregate_key end"
        );
        let keys: Vec<Option<Vec<u8>>> =
            self.query(&statement, &parameters, |row| Ok(row.try_get(0)?)).await?;
        if let Some(Some(key)) = keys.first() {
            self.execute(&PARK_FOLLOWERS, &[(key, Type::BYTEA)]).await?;
        }
        Ok(TaskOutput::Done)
    }
}
