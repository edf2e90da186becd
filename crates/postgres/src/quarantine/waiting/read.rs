//! Picks the spilled and scheduled rows to send next.

use std::time::{Duration, SystemTime};

use postrider_relay::quarantine::task::{DueRow, RowCounts, TaskOutput};
use postrider_relay::quarantine::{RowCause, StoredRow, Unit};
use postrider_relay::{Position, Reason};
use tokio_postgres::Row;
use tokio_postgres::types::{PgLsn, Type};

use super::CANCELLED;
use crate::error::Error;
use crate::quarantine::read::stored_row;
use crate::quarantine::store::{SIZE, time, unix_us};
use crate::quarantine::{Parameter, Transaction, row_position};
use crate::sql::position::{self, RowError};
use crate::sql::state::RowState::{Scheduled, Waiting};
use crate::sql::text::{Sql, sql};

/// The scheduled rows after the due time $2 and the position ($3, $4), in the order of their index.
static AFTER: Sql = sql! {"
from postrider.quarantine q
where slot = $1 and state = {Scheduled} and (due_at, commit_lsn, index) > ($2, $3, $4)"};

/// The parameters of [`AFTER`].
struct After(SystemTime, (PgLsn, i64));

impl After {
    fn new(row: Option<DueRow>) -> Self {
        // No due time is stored that is earlier than the epoch.
        let row = row.unwrap_or(DueRow { due_us: -1, position: Position::default() });
        Self(time(row.due_us), position::of(row.position))
    }

    fn parameters(&self) -> [Parameter<'_>; 3] {
        let Self(due_at, (lsn, index)) = self;
        [(due_at, Type::TIMESTAMPTZ), (lsn, Type::PG_LSN), (index, Type::INT8)]
    }
}

const RECORD_CANCELLED: &str = "
update postrider.quarantine set state = 'cancelled', changed_at = now()
where slot = $1 and commit_lsn = $2 and index = $3";

/// A row that may be read.
struct Candidate {
    position: Position,
    is_cancelled: bool,
    /// The number of its unit, or its due time.
    order: i64,
}

impl Transaction<'_> {
    /// Reads up to `rows` rows of each unit, until they take `bytes`.
    pub(in crate::quarantine) async fn read(
        &self,
        units: &[(Unit, Position)],
        rows: usize,
        bytes: usize,
    ) -> Result<TaskOutput, Error> {
        // The aggregate is bounded instead of compared, so that only its own index provides the order.
        let candidates = format!(
            "select q.commit_lsn, q.index, q.size, q.cancelled, u.at
             from unnest($2, $3, $4) with ordinality u (key, commit_lsn, index, at)
             cross join lateral (
               (select commit_lsn, index, {SIZE} as size, false as cancelled from postrider.quarantine
                where u.key is not null and slot = $1 and state = {Waiting} and aggregate_key <= u.key
                  and (aggregate_key, commit_lsn, index) >= (u.key, u.commit_lsn, u.index)
                order by aggregate_key, commit_lsn, index limit {rows})
               union all
               select commit_lsn, index, {SIZE} as size, {CANCELLED} from (
                 select * from postrider.quarantine
                 where u.key is null and slot = $1 and commit_lsn = u.commit_lsn and index = u.index limit 1) q
               where q.state = {Scheduled}) q
             order by u.at"
        );
        let key = |(unit, _): &(Unit, Position)| match unit {
            Unit::Aggregate(key) => Some(key.0.to_vec()),
            Unit::Row(_) => None,
        };
        let keys: Vec<_> = units.iter().map(key).collect();
        let (lsns, indexes): (Vec<_>, Vec<_>) = units.iter().map(|(_, from)| position::of(*from)).unzip();
        let parameters: [Parameter<'_>; 3] =
            [(&keys, Type::BYTEA_ARRAY), (&lsns, Type::PG_LSN_ARRAY), (&indexes, Type::INT8_ARRAY)];
        loop {
            let decode = |row: &Row| candidate(row, row.try_get("at")?);
            let (taken, has_more) = self.pick(&candidates, &parameters, bytes, decode).await?;
            let read = match taken.last().filter(|_| has_more) {
                Some(last) => usize::try_from(last.order).unwrap_or_default(),
                None => units.len(),
            };
            let fetched = self.cancel_or_fetch(&taken).await?;
            // If a row was erased after it was picked, its aggregate may have further rows and must not look empty.
            if fetched.len() == taken.iter().filter(|row| !row.is_cancelled).count() {
                return Ok(TaskOutput::Read { rows: fetched, units: read });
            }
        }
    }

    /// Reads up to `rows` rows that are due, until they take `bytes`.
    ///
    /// `now()` is the start of the transaction, and the query takes its snapshot later. It therefore sees every
    /// cancellation that committed before a row's due time.
    pub(in crate::quarantine) async fn read_due(
        &self,
        after: Option<DueRow>,
        rows: usize,
        bytes: usize,
    ) -> Result<TaskOutput, Error> {
        let order = "order by due_at, commit_lsn, index";
        let candidates = format!(
            "select commit_lsn, index, {SIZE} as size, {CANCELLED} as cancelled, due_at
             {AFTER} and due_at <= now() {order} limit {rows}"
        );
        let decode = |row: &Row| candidate(row, unix_us(row.try_get("due_at")?));
        let (taken, _) = self.pick(&candidates, &After::new(after).parameters(), bytes, decode).await?;
        let last = taken.last().map(|row| DueRow { due_us: row.order, position: row.position });
        let next = format!(
            "select extract(epoch from due_at - clock_timestamp())::float8 as seconds {AFTER} and due_at < 'infinity' {order} limit 1"
        );
        let seconds =
            |row: &Row| Ok(Duration::try_from_secs_f64(row.try_get("seconds")?).unwrap_or_default());
        let wait = self.query(&next, &After::new(last.or(after)).parameters(), seconds).await?.pop();
        Ok(TaskOutput::Due { rows: self.cancel_or_fetch(&taken).await?, last, wait })
    }

    /// Marks the cancelled rows, and fetches the others.
    async fn cancel_or_fetch(&self, rows: &[Candidate]) -> Result<Vec<StoredRow>, Error> {
        let positions = |is_cancelled: bool| -> Vec<_> {
            rows.iter().filter(|row| row.is_cancelled == is_cancelled).map(|row| row.position).collect()
        };
        let cancelled = self.for_each(RECORD_CANCELLED, &positions(true), &[]).await?;
        self.count(RowCounts { scheduled: -cancelled.cast_signed(), ..RowCounts::default() });
        self.fetch(&positions(false), waiting_row).await
    }
}

fn candidate(row: &Row, order: i64) -> Result<Candidate, RowError> {
    Ok(Candidate { position: row_position(row)?, is_cancelled: row.try_get("cancelled")?, order })
}

fn waiting_row(row: &Row) -> Result<StoredRow, RowError> {
    let (stored, due_at) = (stored_row(row)?, row.try_get::<_, Option<SystemTime>>("due_at")?);
    let label: &str = row.try_get("reason")?;
    let reason = Reason::ALL.into_iter().find(|reason| reason.as_str() == label).unwrap_or(Reason::BadValue);
    let is_valid = reason == if due_at.is_some() { Reason::Scheduled } else { Reason::Follower };
    Ok(StoredRow {
        committed_us: due_at.map_or(stored.committed_us, unix_us),
        failure: if is_valid { stored.failure } else { Some((reason, row.try_get("detail")?)) },
        replay: row.try_get("replay_id")?,
        is_redirected: row.try_get::<_, Option<&str>>("cause")? == Some(RowCause::Replay.as_str()),
        ..stored
    })
}
