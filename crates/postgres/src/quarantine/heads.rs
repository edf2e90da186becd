//! Reads the first undelivered row of aggregates, whose state their other rows share, and gives new rows that state.

use std::collections::HashMap;

use postrider_relay::Position;
use postrider_relay::quarantine::task::{RowCause, RowToStore};
use postrider_relay::quarantine::{AggregateHash, Scope};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::waiting::INDEX_SCANS_ONLY;
use super::{Parameter, Transaction};
use crate::error::Error;
use crate::sql::position::{self, RowError, position};
use crate::sql::state::RowState;

/// An aggregate and its first undelivered row.
pub(super) struct Head {
    pub(super) key: AggregateHash,
    row: Option<(Position, RowState)>,
}

impl Head {
    /// Returns `None` if the aggregate has no undelivered row.
    pub(super) fn is_released(&self) -> Option<bool> {
        self.row.map(|(_, state)| state == RowState::Released)
    }

    fn decode(row: &Row) -> Result<Self, RowError> {
        let key = AggregateHash(row.try_get::<_, &[u8]>("key")?.try_into()?);
        let Some(state) = row.try_get::<_, Option<&str>>("state")?.and_then(RowState::parse) else {
            return Ok(Self { key, row: None });
        };
        Ok(Self { key, row: Some((position(row, 1)?, state)) })
    }
}

impl Transaction<'_> {
    /// Returns the heads of these aggregates and of the aggregates of these rows.
    pub(super) async fn heads(
        &self,
        aggregates: &[AggregateHash],
        rows: &[Position],
    ) -> Result<Vec<Head>, Error> {
        let keys: Vec<_> = aggregates.iter().map(|key| key.0.as_slice()).collect();
        let (lsns, indexes) = position::of_all(rows);
        let parameters: [Parameter<'_>; 3] =
            [(&keys, Type::BYTEA_ARRAY), (&lsns, Type::PG_LSN_ARRAY), (&indexes, Type::INT8_ARRAY)];
        self.query(include_str!("heads.sql"), &parameters, Head::decode).await
    }

    /// Returns those of the aggregates that [`Self::heads`] would list that have no undelivered row.
    pub(super) async fn unblocked_aggregates(
        &self,
        aggregates: &[AggregateHash],
        rows: &[Position],
    ) -> Result<Vec<AggregateHash>, Error> {
        let heads = self.heads(aggregates, rows).await?;
        Ok(heads.iter().filter(|head| head.row.is_none()).map(|head| head.key).collect())
    }

    /// Corrects the state of newly stored rows, which the relay has chosen from an index that may not reflect the latest
    /// decisions. Returns the aggregates whose new rows this has released.
    ///
    /// A follower is stored only because an earlier event of its aggregate is undelivered. If that event has been
    /// discarded or deleted since, the follower is released.
    pub(super) async fn follow_heads(&self, rows: &[RowToStore]) -> Result<Vec<AggregateHash>, Error> {
        let ordered = rows.iter().filter(|stored| stored.scope == Scope::Key);
        let ordered: Vec<_> = ordered
            .filter_map(|stored| Some((AggregateHash::of(stored.aggregate.as_ref()?), stored)))
            .collect();
        if ordered.is_empty() || !self.owner.follows_decisions {
            return Ok(Vec::new());
        }
        // With stale statistics, the planner would read all rows of an aggregate to find the first.
        self.batch(INDEX_SCANS_ONLY).await?;
        self.discard_followers(&ordered).await?;
        let mut new = HashMap::<_, Vec<&RowToStore>>::new();
        for (key, stored) in ordered {
            new.entry(key).or_default().push(stored);
        }
        let (mut to_park, mut to_release, mut released, mut orphans) =
            (Vec::new(), Vec::new(), Vec::new(), 0);
        for Head { key, row } in self.heads(&new.keys().copied().collect::<Vec<_>>(), &[]).await? {
            let Some((first, state)) = row else { continue };
            let is_orphan = |stored: &&RowToStore| {
                stored.position == first && stored.cause == Some(RowCause::Follower) && !stored.released
            };
            let has_orphan = new[&key].iter().any(is_orphan);
            orphans += usize::from(has_orphan);
            let is_released = has_orphan || state == RowState::Released;
            if new[&key].iter().any(|stored| stored.released != is_released) {
                if is_released { &mut to_release } else { &mut to_park }.push(key.0.to_vec());
                released.extend(is_released.then_some(key));
            }
        }
        for (keys, state) in [(to_park, RowState::Parked), (to_release, RowState::Released)] {
            if !keys.is_empty() {
                let parameters: [Parameter<'_>; 2] =
                    [(&keys, Type::BYTEA_ARRAY), (&state.as_str(), Type::TEXT)];
                self.execute(include_str!("follow_heads.sql"), &parameters).await?;
            }
        }
        if orphans > 0 {
            tracing::warn!(
                aggregates = orphans,
                "the quarantined events of blocked aggregates were deleted or discarded; their new events are sent"
            );
        }
        Ok(released)
    }
}
