//! Loads what a session needs before its first event: the parked aggregates, and the stored events that the
//! slot will send again.

use postrider_relay::Position;
use postrider_relay::quarantine::task::TaskOutput;
use postrider_relay::quarantine::{ParkedAggregate, PositionPage};
use tokio_postgres::Row;
use tokio_postgres::types::{PgLsn, Type};

use super::{Transaction, key};
use crate::error::Error;
use crate::sql::position::position;
use crate::sql::state::RowState::Released;
use crate::sql::state::UNDELIVERED;
use crate::sql::text::{Sql, sql};

/// Aggregates with undelivered rows of scope `key`, each with its first position. This takes one index scan
/// or sort; a join would be slow without statistics.
static PARKED: Sql = sql! {"
select distinct on (aggregate_key) aggregate_key, commit_lsn, index,
  bool_or(state = {Released}) over (partition by aggregate_key order by commit_lsn, index
    rows between unbounded preceding and unbounded following)
from postrider.quarantine
where slot = $1 and state in {UNDELIVERED} and scope = 'key' and aggregate_key is not null
order by aggregate_key, commit_lsn, index"};

static COUNTS: Sql = sql! {"
select
  (select count(*) from postrider.quarantine where slot = $1 and state in {UNDELIVERED}),
  exists (select from postrider.quarantine where slot = $1 and state = {Released})"};

/// The next $4 positions after ($2, $3).
const POSITIONS: &str = "
select commit_lsn, index from postrider.quarantine
where slot = $1 and (commit_lsn, index) > ($2, $3)
order by commit_lsn, index limit $4";

impl Transaction<'_> {
    /// Runs [`postrider_relay::quarantine::task::Task::Open`].
    pub(super) async fn open(&self, positions: usize) -> Result<TaskOutput, Error> {
        let aggregate = |row: &Row| {
            Ok(ParkedAggregate { key: key(row, 0)?, first: position(row, 1)?, releasing: row.try_get(3)? })
        };
        let parked = self.query(&PARKED, &[], aggregate).await?;
        let discarded = self.discarded_aggregates().await?;
        let counts = |row: &Row| Ok((u64::try_from(row.try_get::<_, i64>(0)?)?, row.try_get(1)?));
        let (undelivered, released) = self.query(&COUNTS, &[], counts).await?.pop().unwrap_or_default();
        // A transaction is sent again if its commit record is at or after the slot's position. Backfill rows
        // have the position just before the start of the slot.
        let page = self.positions_above(self.confirmed.0.saturating_sub(1), -1, positions).await?;
        Ok(TaskOutput::Opened { parked, discarded, undelivered, released, page })
    }

    /// The next page of positions.
    pub(super) async fn positions(&self, after: Position, positions: usize) -> Result<PositionPage, Error> {
        self.positions_above(after.commit_lsn.0, after.index.into(), positions).await
    }

    /// Up to `count` positions after (`lsn`, `index`).
    async fn positions_above(&self, lsn: u64, index: i64, count: usize) -> Result<PositionPage, Error> {
        // One extra row shows whether another page follows.
        let limit = i64::try_from(count).unwrap_or(i64::MAX).saturating_add(1);
        let parameters: [super::Parameter<'_>; 3] =
            [(&PgLsn::from(lsn), Type::PG_LSN), (&index, Type::INT8), (&limit, Type::INT8)];
        let mut positions = self.query(POSITIONS, &parameters, |row| position(row, 0)).await?;
        let complete = positions.len() <= count;
        positions.truncate(count);
        Ok(PositionPage { positions, complete })
    }
}
