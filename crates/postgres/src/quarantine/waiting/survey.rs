//! Answers a [`Survey`]: the state of the waiting rows, and the requests that cannot wait for the stream.

use std::time::Duration;

use postrider_relay::Position;
use postrider_relay::quarantine::task::{RequestRow, Survey, SurveyResult};
use tokio_postgres::Row;
use tokio_postgres::types::{PgLsn, Type};

use super::{COUNTS, counts};
use crate::error::Error;
use crate::quarantine::store::{SIZE, unix_us};
use crate::quarantine::{Parameter, Transaction, key, row_position};
use crate::sql::position;
use crate::sql::state::RowState::{Scheduled, Waiting};
use crate::sql::state::UNDELIVERED;

/// The first waiting row from the position ($2, $3) on.
const OLDEST: &str = "
select commit_lsn, index, committed_at from postrider.quarantine
where slot = $1 and (commit_lsn, index) >= ($2, $3) and state = 'waiting' order by commit_lsn, index limit 1";

const LATENESS: &str = "
select extract(epoch from now() - due_at)::float8 as seconds from postrider.quarantine
where slot = $1 and state = 'scheduled' and due_at <= now() order by due_at limit 1";

/// Locking a row assigns a transaction id.
const HAS_LOCK: &str = "select where pg_current_xact_id_if_assigned() is not null";

/// A custom role may have no privilege on that table.
const MAY_READ_REQUESTS: &str =
    "select where has_table_privilege(to_regclass('postrider.command'), 'select')";

impl Transaction<'_> {
    pub(in crate::quarantine) async fn survey(&self, survey: &Survey) -> Result<SurveyResult, Error> {
        let requests = self.requests(survey).await?;
        let mut result = SurveyResult { requests, ..SurveyResult::default() };
        // Without the lock, there was no new cancellation when the transaction began.
        if let Some(number) = survey.cancellations_after
            && self.execute(HAS_LOCK, &[]).await? > 0
        {
            result.last_cancellation = self.cancel_after(number).await?;
        }
        if survey.aggregates {
            let aggregate = |row: &Row| {
                Ok((
                    key(row)?,
                    row_position(row)?,
                    row.try_get::<_, i64>("rows")?.try_into().unwrap_or(u32::MAX),
                ))
            };
            result.aggregates = self.query(include_str!("aggregates.sql"), &[], aggregate).await?;
        }
        if survey.counts {
            let rows = "from postrider.quarantine where slot = $1 and state";
            let statement = format!(
                "select {COUNTS} from (select state, 0 as size {rows} in {UNDELIVERED}
                   union all select state, {SIZE} {rows} = {Waiting} union all select state, 0 {rows} = {Scheduled}) q"
            );
            result.counts = self.query(&statement, &[], counts).await?.pop();
        }
        let first = result.aggregates.iter().map(|(_, first, _)| *first).min();
        if let Some(from) = first.or(survey.oldest_from) {
            result.oldest = self.oldest(from).await?;
        }
        let seconds =
            |row: &Row| Ok(Duration::try_from_secs_f64(row.try_get("seconds")?).unwrap_or_default());
        result.lateness = self.query(LATENESS, &[], seconds).await?.pop().unwrap_or_default();
        Ok(result)
    }

    async fn oldest(&self, from: Position) -> Result<Option<(Position, i64)>, Error> {
        let (lsn, index) = position::of(from);
        let decode = |row: &Row| Ok((row_position(row)?, unix_us(row.try_get("committed_at")?)));
        Ok(self.query(OLDEST, &[(&lsn, Type::PG_LSN), (&index, Type::INT8)], decode).await?.pop())
    }

    pub(in crate::quarantine) async fn may_read_requests(&self) -> Result<bool, Error> {
        Ok(self.execute(MAY_READ_REQUESTS, &[]).await? > 0)
    }

    async fn requests(&self, survey: &Survey) -> Result<Vec<RequestRow>, Error> {
        if !self.may_read_requests().await? {
            return Ok(Vec::new());
        }
        let parameters: [Parameter<'_>; 3] = [
            (&survey.requests_except, Type::INT8_ARRAY),
            (&PgLsn::from(self.confirmed.0), Type::PG_LSN),
            (&survey.decisions_after, Type::INT8),
        ];
        let request = |row: &Row| {
            Ok(RequestRow {
                id: row.try_get("id")?,
                verb: row.try_get("verb")?,
                argument: row.try_get("argument")?,
                by: row.try_get("requested_by")?,
            })
        };
        self.query(include_str!("requests.sql"), &parameters, request).await
    }
}
