//! Loads what a session needs before its first event: the parked aggregates, and the stored events that the
//! slot will send again.
//!
//! A later count notices parked rows that were deleted with SQL, so that their aggregates do not stay parked behind nothing.

use postrider_relay::Position;
use postrider_relay::quarantine::task::TaskOutput;
use postrider_relay::quarantine::{ParkedAggregate, PositionPage};
use tokio_postgres::Row;
use tokio_postgres::types::{PgLsn, Type};

use super::{Transaction, key, row_position};
use crate::error::Error;

impl Transaction<'_> {
    /// Runs [`postrider_relay::quarantine::task::Task::Open`].
    pub(super) async fn open(&self, positions: usize) -> Result<TaskOutput, Error> {
        let parked = self.parked_aggregates().await?;
        let (discarded, erased) =
            (self.discarded_aggregates().await?, Box::new(self.erasures_after(0).await?));
        let (undelivered, released) = self.count_undelivered().await?;
        // A transaction is sent again if its commit record is at or after the slot's position. Backfill rows
        // have the position just before the start of the slot.
        let page = self.positions_above(self.confirmed.0.saturating_sub(1), -1, positions).await?;
        Ok(TaskOutput::Opened { parked, discarded, erased, undelivered, released, page })
    }

    async fn parked_aggregates(&self) -> Result<Vec<ParkedAggregate>, Error> {
        let aggregate = |row: &Row| {
            Ok(ParkedAggregate {
                key: key(row)?,
                first: row_position(row)?,
                releasing: row.try_get("is_releasing")?,
            })
        };
        self.query(include_str!("parked.sql"), &[], aggregate).await
    }

    /// Returns the number of parked and released rows, and whether any is released.
    async fn count_undelivered(&self) -> Result<(u64, bool), Error> {
        let counts = |row: &Row| {
            Ok((row.try_get::<_, i64>("undelivered")?.cast_unsigned(), row.try_get("has_released")?))
        };
        Ok(self.query(include_str!("count_undelivered.sql"), &[], counts).await?.pop().unwrap_or_default())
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
        let mut positions = self.query(include_str!("positions.sql"), &parameters, row_position).await?;
        let complete = positions.len() <= count;
        positions.truncate(count);
        Ok(PositionPage { positions, complete })
    }

    /// Counts the undelivered rows. If there are fewer than `expected`, also lists the aggregates that are still parked.
    /// A decision after `last_decision` explains any difference, and the relay counts again when it has followed that.
    pub(super) async fn recount(&self, expected: u64, last_decision: i64) -> Result<TaskOutput, Error> {
        let (undelivered, _) = self.count_undelivered().await?;
        if undelivered >= expected {
            return Ok(TaskOutput::Recounted { undelivered, parked: None });
        }
        let parked = Some(self.parked_aggregates().await?.iter().map(|aggregate| aggregate.key).collect());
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
