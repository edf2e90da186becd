//! Notices that parked rows were deleted with SQL, so that their aggregates do not stay parked behind nothing.

use postrider_relay::quarantine::AggregateHash;
use postrider_relay::quarantine::task::{RowCause, RowToStore, TaskOutput};
use tokio_postgres::types::Type;

use super::{Parameter, Transaction};
use crate::error::Error;
use crate::sql::position;
use crate::sql::state::RowState::{Parked, Released};
use crate::sql::state::UNDELIVERED;
use crate::sql::text::{Sql, sql};

static COUNT: Sql =
    sql!("select count(*) from postrider.quarantine where slot = $1 and state in {UNDELIVERED}");

static PARKED: Sql = sql! {"
select distinct aggregate_key from postrider.quarantine
where slot = $1 and state in {UNDELIVERED} and scope = 'key' and aggregate_key is not null"};

/// Those of the aggregates $2 whose first undelivered row is at the corresponding position in $3 and $4.
static STARTING_AT: Sql = sql! {"
select n.key from unnest($2, $3, $4) n (key, commit_lsn, index)
cross join lateral (
  select commit_lsn, index from postrider.quarantine
  where slot = $1 and aggregate_key = n.key and state in {UNDELIVERED} and scope = 'key'
  order by aggregate_key, commit_lsn, index limit 1) q
where (q.commit_lsn, q.index) = (n.commit_lsn, n.index)"};

static RELEASE: Sql = sql! {"
update postrider.quarantine set state = {Released}, changed_at = now()
where slot = $1 and aggregate_key = any ($2) and state = {Parked} and scope = 'key'"};

impl Transaction<'_> {
    /// Counts the undelivered rows. If there are fewer than `expected`, also lists the aggregates that are still parked.
    pub(super) async fn recount(&self, expected: u64) -> Result<TaskOutput, Error> {
        let counts = self.query(&COUNT, &[], |row| Ok(row.try_get::<_, i64>(0)?.cast_unsigned())).await?;
        let undelivered = counts.first().copied().unwrap_or_default();
        if undelivered >= expected {
            return Ok(TaskOutput::Recounted { undelivered, parked: None });
        }
        tracing::warn!(
            events = expected - undelivered,
            "quarantined events were deleted outside the relay; aggregates with none left are no longer blocked"
        );
        Ok(TaskOutput::Recounted { undelivered, parked: Some(self.keys(&PARKED, &[]).await?) })
    }

    /// Releases those of the newly stored followers that have no undelivered row before them, and returns their
    /// aggregates. A follower is an event that is stored only because an earlier one of its aggregate is parked.
    pub(super) async fn release_orphans(&self, rows: &[RowToStore]) -> Result<Vec<AggregateHash>, Error> {
        let mut seen = std::collections::HashSet::new();
        let (keys, positions): (Vec<_>, Vec<_>) = rows
            .iter()
            .filter(|stored| stored.cause == Some(RowCause::Follower) && !stored.row.released)
            .filter_map(|stored| {
                Some((AggregateHash::of(stored.row.aggregate.as_ref()?), stored.row.position))
            })
            .filter(|(key, _)| seen.insert(*key))
            .map(|(key, position)| (key.0.to_vec(), position))
            .unzip();
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let (lsns, indexes) = position::of_all(&positions);
        let followers: [Parameter<'_>; 3] =
            [(&keys, Type::BYTEA_ARRAY), (&lsns, Type::PG_LSN_ARRAY), (&indexes, Type::INT8_ARRAY)];
        // With stale statistics, the planner would read all rows of an aggregate to find the first.
        self.batch(super::waiting::INDEX_SCANS_ONLY).await?;
        let orphans = self.keys(&STARTING_AT, &followers).await?;
        if !orphans.is_empty() {
            let keys: Vec<&[u8]> = orphans.iter().map(|key| key.0.as_slice()).collect();
            self.execute(&RELEASE, &[(&keys, Type::BYTEA_ARRAY)]).await?;
            tracing::warn!(
                aggregates = orphans.len(),
                "the quarantined events of blocked aggregates were deleted or discarded; their new events are sent"
            );
        }
        Ok(orphans)
    }
}
