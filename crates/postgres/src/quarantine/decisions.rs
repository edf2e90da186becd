//! The relay's part in an operator's decision, whose rows `postrider.decide` in `sql/schema.sql` has already changed.

use std::ops::Range;

use postrider_relay::quarantine::AggregateHash;
use postrider_relay::quarantine::task::{Refresh, RequestRow, RowCounts, RowToStore, TaskOutput};
use postrider_relay::{Lsn, Position};
use tokio_postgres::Row;
use tokio_postgres::types::{PgLsn, Type};

use super::{Parameter, Transaction, key, store, waiting};
use crate::error::Error;
use crate::preflight::schema_level::SchemaLevel;
use crate::sql::position::{self, position};

impl Transaction<'_> {
    /// Lets commands change the rows while this session is active. Any task does this once the schema allows it, because
    /// `init` can run at any time.
    pub(super) async fn record_session(&self) -> Result<(), Error> {
        if self.owner.must_record_session() && self.schema >= SchemaLevel::DECISIONS {
            self.execute(include_str!("decisions/record_session.sql"), &[]).await?;
        }
        Ok(())
    }

    /// Runs [`postrider_relay::quarantine::task::Task::Refresh`].
    pub(super) async fn refresh(&self, refresh: &Refresh) -> Result<TaskOutput, Error> {
        if self.schema >= SchemaLevel::DECISIONS {
            let seen: [Parameter<'_>; 2] =
                [(&refresh.seen, Type::INT8), (&refresh.unsettled, Type::INT8_ARRAY)];
            self.execute(include_str!("decisions/record_seen.sql"), &seen).await?;
        }
        let request = &refresh.decision.command.request;
        let heads = self.heads(&request.aggregates, &request.positions).await?;
        Ok(TaskOutput::Refreshed(heads.iter().map(|head| (head.key, head.is_released())).collect()))
    }

    /// The next decisions after this id. The caller has checked that the relay may read requests.
    pub(super) async fn decisions_after(&self, id: i64) -> Result<Vec<RequestRow>, Error> {
        self.query(include_str!("decisions/unread.sql"), &[(&id, Type::INT8)], waiting::request_row).await
    }

    /// Whether a decision other than `id` is now the last one.
    pub(super) async fn has_decision_since(&self, id: i64) -> Result<bool, Error> {
        let statement = "select from postrider.relay where slot = $1 and last_decision <> $2";
        Ok(self.schema >= SchemaLevel::DECISIONS && self.execute(statement, &[(&id, Type::INT8)]).await? > 0)
    }

    /// The aggregates that were discarded as a whole, each with the positions of the followers that the slot may send.
    pub(super) async fn discarded_aggregates(&self) -> Result<Vec<(AggregateHash, Range<Position>)>, Error> {
        if !self.may_have_decisions().await? {
            return Ok(Vec::new());
        }
        let decode = |row: &Row| {
            let end = Position { commit_lsn: Lsn(row.try_get::<_, PgLsn>("source_end")?.into()), index: 0 };
            Ok((key(row, 0)?, position(row, 1)?..end))
        };
        let confirmed = PgLsn::from(self.confirmed.0);
        self.query(include_str!("decisions/discarded_aggregates.sql"), &[(&confirmed, Type::PG_LSN)], decode)
            .await
    }

    /// Discards those of the newly stored rows that precede a discard of their whole aggregate.
    pub(super) async fn discard_followers(&self, rows: &[(AggregateHash, &RowToStore)]) -> Result<(), Error> {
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
        Ok(self.owner.follows_decisions && self.last_decision > 0 && self.may_read_requests().await?)
    }
}
