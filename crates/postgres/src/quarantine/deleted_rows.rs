//! Notices that parked rows were deleted with SQL, so that their aggregates do not stay parked behind nothing.

use postrider_relay::quarantine::task::TaskOutput;

use super::Transaction;
use crate::error::Error;
use crate::sql::state::UNDELIVERED;
use crate::sql::text::{Sql, sql};

static COUNT: Sql =
    sql!("select count(*) from postrider.quarantine where slot = $1 and state in {UNDELIVERED}");

static PARKED: Sql = sql! {"
select distinct aggregate_key from postrider.quarantine
where slot = $1 and state in {UNDELIVERED} and scope = 'key' and aggregate_key is not null"};

impl Transaction<'_> {
    /// Counts the undelivered rows. If there are fewer than `expected`, also lists the aggregates that are still parked.
    /// A decision after `last_decision` explains any difference, and the relay counts again when it has followed that.
    pub(super) async fn recount(&self, expected: u64, last_decision: i64) -> Result<TaskOutput, Error> {
        let counts = self.query(&COUNT, &[], |row| Ok(row.try_get::<_, i64>(0)?.cast_unsigned())).await?;
        let undelivered = counts.first().copied().unwrap_or_default();
        if undelivered >= expected {
            return Ok(TaskOutput::Recounted { undelivered, parked: None });
        }
        let parked = Some(self.keys(&PARKED, &[]).await?);
        if self.has_decision_since(last_decision).await? {
            return Ok(TaskOutput::Recounted { undelivered: expected, parked: None });
        }
        tracing::warn!(
            events = expected - undelivered,
            "quarantined events were deleted outside the relay; aggregates with none left are no longer blocked"
        );
        Ok(TaskOutput::Recounted { undelivered, parked })
    }
}
