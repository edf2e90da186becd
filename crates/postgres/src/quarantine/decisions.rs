//! The relay's part in an operator's decision, whose rows `postrider.decide` in `sql/schema.sql` has already changed.
//!
//! An aggregate's *head* is its first undelivered row. Its other rows, and those that are stored later, share that row's state.

use std::collections::HashMap;
use std::ops::Range;

use postrider_relay::quarantine::task::{Erasures, Refresh, RowCounts, Task, TaskOutput};
use postrider_relay::quarantine::{AggregateHash, NewRow, RowCause, Scope};
use postrider_relay::{Lsn, Position};
use tokio_postgres::Row;
use tokio_postgres::types::{PgLsn, Type};

use super::waiting::INDEX_SCANS_ONLY;
use super::{Parameter, Transaction, key, row_position, store};
use crate::error::Error;
use crate::sql::decisions_seen::DecisionsSeen;
use crate::sql::position::{self, RowError};
use crate::sql::state::RowState;

/// An aggregate and its first undelivered row.
pub(super) struct Head {
    pub(super) key: AggregateHash,
    row: Option<(Position, RowState)>,
}

impl Head {
    /// Returns `None` if the aggregate has no undelivered row.
    fn is_released(&self) -> Option<bool> {
        self.row.map(|(_, state)| state == RowState::Released)
    }

    fn decode(row: &Row) -> Result<Self, RowError> {
        let key = key(row)?;
        let Some(state) = row.try_get::<_, Option<&str>>("state")?.and_then(RowState::parse) else {
            return Ok(Self { key, row: None });
        };
        Ok(Self { key, row: Some((row_position(row)?, state)) })
    }
}

impl Transaction<'_> {
    /// Tells commands that this session may load rows. The first task does this, and so does the first one after a
    /// replacement of the walsender.
    pub(super) async fn record_session(&self, task: &Task) -> Result<(), Error> {
        if self.owner.is_session_recorded {
            return Ok(());
        }
        let decode = |row: &Row| {
            // The session reads the table after all earlier decisions.
            let new = DecisionsSeen {
                session: row.try_get("session")?,
                last: self.last_decision,
                follows_erasures: row.try_get("may_read_requests")?,
                ..DecisionsSeen::default()
            };
            Ok((DecisionsSeen::parse(row.try_get("seen")?), new))
        };
        // A session can start again under the same lease.
        if let Some((old, new)) = self.query(include_str!("decisions/session.sql"), &[], decode).await?.pop()
            && (matches!(task, Task::Open { .. }) || old.is_none_or(|old| old.session != new.session))
        {
            self.record_seen(&new).await?;
        }
        Ok(())
    }

    async fn read_seen(&self) -> Result<Option<DecisionsSeen>, Error> {
        let statement = "select decisions_seen::text from postrider.relay where slot = $1";
        Ok(self.query(statement, &[], |row| Ok(DecisionsSeen::parse(row.try_get(0)?))).await?.pop().flatten())
    }

    /// The transaction must have locked the relay's row before it read the previous value.
    async fn record_seen(&self, seen: &DecisionsSeen) -> Result<(), Error> {
        self.execute(include_str!("decisions/record_seen.sql"), &[(&seen.to_json(), Type::TEXT)])
            .await
            .map(drop)
    }

    /// Runs [`Task::Refresh`].
    pub(super) async fn refresh(&self, refresh: &Refresh) -> Result<TaskOutput, Error> {
        let request = &refresh.decision.command.request;
        if let Some(old) = self.read_seen().await? {
            let mut seen = DecisionsSeen { last: refresh.seen, unsettled: refresh.unsettled.clone(), ..old };
            if refresh.delivered > 0 {
                seen.delivered.entry(request.id).or_insert(refresh.delivered as u64);
            }
            self.record_seen(&seen).await?;
        }
        let heads = self.heads(&request.aggregates, &request.positions).await?;
        Ok(TaskOutput::Refreshed(heads.iter().map(|head| (head.key, head.is_released())).collect()))
    }

    /// The erasures whose requests have a higher id than this.
    pub(super) async fn erasures_after(&self, id: i64) -> Result<Erasures, Error> {
        if self.last_decision <= id || !self.may_have_decisions().await? {
            return Ok(Erasures::default());
        }
        let decode = |row: &Row| Ok(row.try_get("erasure")?);
        Ok(Erasures::parse(
            &self.query(include_str!("decisions/erasures.sql"), &[(&id, Type::INT8)], decode).await?,
        ))
    }

    /// Whether a decision other than `id` is now the last one.
    pub(super) async fn has_decision_since(&self, id: i64) -> Result<bool, Error> {
        let statement = "select from postrider.relay where slot = $1 and last_decision <> $2";
        Ok(self.execute(statement, &[(&id, Type::INT8)]).await? > 0)
    }

    /// The aggregates that were discarded as a whole, each with the positions of the followers that the slot may send.
    pub(super) async fn discarded_aggregates(&self) -> Result<Vec<(AggregateHash, Range<Position>)>, Error> {
        if !self.may_have_decisions().await? {
            return Ok(Vec::new());
        }
        let decode = |row: &Row| {
            let end = Position { commit_lsn: Lsn(row.try_get::<_, PgLsn>("source_end")?.into()), index: 0 };
            Ok((key(row)?, row_position(row)?..end))
        };
        let confirmed = PgLsn::from(self.confirmed.0);
        self.query(include_str!("decisions/discarded_aggregates.sql"), &[(&confirmed, Type::PG_LSN)], decode)
            .await
    }

    /// Discards those of the newly stored rows that precede a discard of their whole aggregate.
    async fn discard_followers(&self, rows: &[(AggregateHash, &NewRow)]) -> Result<(), Error> {
        if !self.may_have_decisions().await? {
            return Ok(());
        }
        let keys: Vec<_> = rows.iter().map(|(key, _)| key.0.as_slice()).collect();
        let (lsns, indexes): (Vec<_>, Vec<_>) =
            rows.iter().map(|(_, row)| position::of(row.position)).unzip();
        let earliest = store::time(rows.iter().map(|(_, row)| row.committed_us).min().unwrap_or_default());
        let parameters: [Parameter<'_>; 4] = [
            (&keys, Type::BYTEA_ARRAY),
            (&lsns, Type::PG_LSN_ARRAY),
            (&indexes, Type::INT8_ARRAY),
            (&earliest, Type::TIMESTAMPTZ),
        ];
        let discarded = self.execute(include_str!("decisions/discard_followers.sql"), &parameters).await?;
        self.count(RowCounts { quarantined: -discarded.cast_signed(), ..RowCounts::default() });
        Ok(())
    }

    async fn may_have_decisions(&self) -> Result<bool, Error> {
        Ok(self.last_decision > 0 && self.may_read_requests().await?)
    }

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
        self.query(include_str!("decisions/heads.sql"), &parameters, Head::decode).await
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
    pub(super) async fn follow_heads(&self, rows: &[NewRow]) -> Result<Vec<AggregateHash>, Error> {
        let ordered = rows.iter().filter(|stored| stored.scope == Scope::Key);
        let ordered: Vec<_> = ordered
            .filter_map(|stored| Some((AggregateHash::of(stored.aggregate.as_ref()?), stored)))
            .collect();
        if ordered.is_empty() {
            return Ok(Vec::new());
        }
        // With stale statistics, the planner would read all rows of an aggregate to find the first.
        self.batch(INDEX_SCANS_ONLY).await?;
        self.discard_followers(&ordered).await?;
        let mut new = HashMap::<_, Vec<&NewRow>>::new();
        for (key, stored) in ordered {
            new.entry(key).or_default().push(stored);
        }
        let (mut to_park, mut to_release, mut released, mut orphans) =
            (Vec::new(), Vec::new(), Vec::new(), 0);
        for Head { key, row } in self.heads(&new.keys().copied().collect::<Vec<_>>(), &[]).await? {
            let Some((first, state)) = row else { continue };
            let is_orphan = |stored: &&NewRow| {
                stored.position == first && stored.cause == RowCause::Follower && !stored.released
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
                self.execute(include_str!("decisions/follow_heads.sql"), &parameters).await?;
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
