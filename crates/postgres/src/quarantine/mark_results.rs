//! Stores the result of retrying released rows: delivered, or parked again.

use postrider_relay::Position;
use postrider_relay::quarantine::{FailedRetry, JobResult};
use tokio_postgres::types::Type;

use super::text_encoding::TextEncoding;
use super::{Parameter, Transaction, store};
use crate::error::Error;
use crate::sql::position;

/// Marks the row at position ($2, $3) as delivered.
const DELIVERED: &str = "
update postrider.quarantine set state = 'delivered', changed_at = now()
where slot = $1 and commit_lsn = $2 and index = $3 and state = 'released'";

/// Parks the row at ($2, $3) with reason $4, detail $5 and $6 more attempts. Returns its aggregate if the
/// scope is `key`.
const PARK_AGAIN: &str = "
update postrider.quarantine
set state = 'parked', reason = $4, detail = $5, changed_at = now(),
  attempts = least(attempts::bigint + $6, 2147483647)::integer
where slot = $1 and commit_lsn = $2 and index = $3 and state = 'released'
returning case when scope = 'key' then aggregate_key end";

/// Parks the remaining released rows of aggregate $2.
const PARK_FOLLOWERS: &str = "
update postrider.quarantine set state = 'parked', changed_at = now()
where slot = $1 and aggregate_key = $2 and state = 'released' and scope = 'key'";

impl Transaction<'_> {
    /// Marks released rows as delivered.
    pub(super) async fn mark_delivered(&self, positions: &[Position]) -> Result<JobResult, Error> {
        let rows = self.for_each(DELIVERED, positions, &[]).await?;
        Ok(JobResult::Delivered { rows, free: self.unblocked_aggregates(&[], positions).await? })
    }

    /// Parks a row whose retry failed, together with the rest of its aggregate.
    pub(super) async fn park_again(&self, row: &FailedRetry) -> Result<(), Error> {
        let (commit_lsn, index) = position::of(row.position);
        let attempts = i64::from(row.attempts);
        // `row_by_row` is set after the database has rejected a text. It accepts ASCII in any encoding.
        let encoding = if self.row_by_row { TextEncoding::Ascii } else { TextEncoding::Utf8 };
        let detail = store::without_nul(&row.detail);
        let detail = encoding.text(&detail);
        let parameters: [Parameter<'_>; 5] = [
            (&commit_lsn, Type::PG_LSN),
            (&index, Type::INT8),
            (&row.reason.as_str(), Type::TEXT),
            (&detail, Type::TEXT),
            (&attempts, Type::INT8),
        ];
        let keys: Vec<Option<Vec<u8>>> =
            self.query(PARK_AGAIN, &parameters, |row| Ok(row.try_get(0)?)).await?;
        if let Some(Some(key)) = keys.first() {
            self.execute(PARK_FOLLOWERS, &[(key, Type::BYTEA)]).await?;
        }
        Ok(())
    }
}
