//! Reads the next waiting rows. A first query picks rows by size, and a second one fetches them.

use std::time::{Duration, SystemTime};

use postrider_relay::quarantine::task::{DueRow, RowCause, RowCounts, TaskOutput, Unit, WaitingRow};
use postrider_relay::{Position, Reason};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::CANCELLED;
use crate::error::Error;
use crate::preflight::schema_level::SchemaLevel;
use crate::quarantine::retry::{released, rows_statement};
use crate::quarantine::store::{time, unix_us};
use crate::quarantine::{Parameter, Transaction, row_position};
use crate::sql::position::{self, RowError};
use crate::sql::state::RowState::{Scheduled, Waiting};
use crate::sql::text::{Sql, sql};

/// The first columns of each query that picks rows.
const PICKED: &str = "commit_lsn, index, coalesce(octet_length(body), 0)::bigint + coalesce(octet_length(further::text), 0) as size";

/// The scheduled rows after the due time $2 and the position ($3, $4), in the order of their index.
static AFTER: Sql = sql! {"
from postrider.quarantine q
where slot = $1 and state = {Scheduled} and (due_at, commit_lsn, index) > ($2, $3, $4)"};

const RECORD_CANCELLED: &str = "
update postrider.quarantine set state = 'cancelled', changed_at = now()
where slot = $1 and commit_lsn = $2 and index = $3";

/// A row that may be read.
struct Candidate {
    position: Position,
    size: usize,
    is_cancelled: bool,
    /// The number of its unit, or its due time.
    order: i64,
}

impl Transaction<'_> {
    /// Reads up to `rows` rows of each unit, until their bodies take `bytes`.
    pub(in crate::quarantine) async fn read(
        &self,
        units: &[(Unit, Position)],
        rows: usize,
        bytes: usize,
    ) -> Result<TaskOutput, Error> {
        // The aggregate is bounded instead of compared, so that only its own index provides the order.
        let statement = format!(
            "select q.commit_lsn, q.index, q.size, q.cancelled, u.at
             from unnest($2, $3, $4) with ordinality u (key, commit_lsn, index, at)
             cross join lateral (
               (select {PICKED}, false as cancelled from postrider.quarantine
                where u.key is not null and slot = $1 and state = {Waiting} and aggregate_key <= u.key
                  and (aggregate_key, commit_lsn, index) >= (u.key, u.commit_lsn, u.index)
                order by aggregate_key, commit_lsn, index limit $5)
               union all
               select {PICKED}, {CANCELLED} from (
                 select * from postrider.quarantine
                 where u.key is null and slot = $1 and commit_lsn = u.commit_lsn and index = u.index limit 1) q
               where q.state = {Scheduled}) q"
        );
        let key = |(unit, _): &(Unit, Position)| match unit {
            Unit::Aggregate(key) => Some(key.0.to_vec()),
            Unit::Row(_) => None,
        };
        let keys: Vec<_> = units.iter().map(key).collect();
        let (lsns, indexes): (Vec<_>, Vec<_>) = units.iter().map(|(_, from)| position::of(*from)).unzip();
        let parameters: [Parameter<'_>; 4] = [
            (&keys, Type::BYTEA_ARRAY),
            (&lsns, Type::PG_LSN_ARRAY),
            (&indexes, Type::INT8_ARRAY),
            (&limit(rows), Type::INT8),
        ];
        loop {
            let mut found =
                self.query(&statement, &parameters, |row| candidate(row, row.try_get("at")?)).await?;
            found.sort_by_key(|row| (row.order, row.position));
            let (taken, left) = found.split_at(fitting(&found, bytes));
            let read = match taken.last().filter(|_| !left.is_empty()) {
                Some(last) => usize::try_from(last.order).unwrap_or_default(),
                None => units.len(),
            };
            let fetched = self.fetch(taken).await?;
            // If a row was erased after it was picked, its aggregate may have further rows and must not look empty.
            if fetched.len() == taken.iter().filter(|row| !row.is_cancelled).count() {
                return Ok(TaskOutput::Read { rows: fetched, units: read });
            }
        }
    }

    /// Reads up to `rows` rows that are due, until their bodies take `bytes`.
    ///
    /// `now()` is the start of the transaction, and the query takes its snapshot later. It therefore sees every
    /// cancellation that committed before a row's due time.
    pub(in crate::quarantine) async fn read_due(
        &self,
        after: Option<DueRow>,
        rows: usize,
        bytes: usize,
    ) -> Result<TaskOutput, Error> {
        if self.schema < SchemaLevel::SCHEDULING {
            return Ok(TaskOutput::Due { rows: Vec::new(), last: None, wait: None });
        }
        let (order, rows) = ("order by due_at, commit_lsn, index", limit(rows));
        let due = format!(
            "select {PICKED}, {CANCELLED} as cancelled, due_at {AFTER} and due_at <= now() {order} limit {rows}"
        );
        let decode = |row: &Row| candidate(row, unix_us(row.try_get("due_at")?));
        let found = self.query_after(&due, after, decode).await?;
        let taken = &found[..fitting(&found, bytes)];
        let last = taken.last().map(|row| DueRow { due_us: row.order, position: row.position });
        let next = format!(
            "select extract(epoch from due_at - clock_timestamp())::float8 as seconds {AFTER} and due_at < 'infinity' {order} limit 1"
        );
        let seconds =
            |row: &Row| Ok(Duration::try_from_secs_f64(row.try_get("seconds")?).unwrap_or_default());
        let wait = self.query_after(&next, last.or(after), seconds).await?.pop();
        Ok(TaskOutput::Due { rows: self.fetch(taken).await?, last, wait })
    }

    /// Runs a statement that contains [`AFTER`].
    async fn query_after<T>(
        &self,
        statement: &str,
        after: Option<DueRow>,
        decode: impl Fn(&Row) -> Result<T, RowError>,
    ) -> Result<Vec<T>, Error> {
        // No due time is stored that is earlier than the epoch.
        let DueRow { due_us, position } =
            after.unwrap_or(DueRow { due_us: -1, position: Position::default() });
        let (due_at, (lsn, index)) = (time(due_us), position::of(position));
        self.query(
            statement,
            &[(&due_at, Type::TIMESTAMPTZ), (&lsn, Type::PG_LSN), (&index, Type::INT8)],
            decode,
        )
        .await
    }

    /// Marks the cancelled rows, and fetches the others.
    async fn fetch(&self, rows: &[Candidate]) -> Result<Vec<WaitingRow>, Error> {
        let positions = |is_cancelled: bool| -> Vec<_> {
            rows.iter().filter(|row| row.is_cancelled == is_cancelled).map(|row| row.position).collect()
        };
        let cancelled = self.for_each(RECORD_CANCELLED, &positions(true), &[]).await?;
        self.count(RowCounts { scheduled: -cancelled.cast_signed(), ..RowCounts::default() });
        let (lsns, indexes) = position::of_all(&positions(false));
        if lsns.is_empty() {
            return Ok(Vec::new());
        }
        let parameters: [Parameter<'_>; 2] = [(&lsns, Type::PG_LSN_ARRAY), (&indexes, Type::INT8_ARRAY)];
        self.query(
            &rows_statement(self.schema, ", reason, detail, due_at, replay_id, cause"),
            &parameters,
            waiting_row,
        )
        .await
    }
}

fn limit(rows: usize) -> i64 {
    i64::try_from(rows).unwrap_or(i64::MAX)
}

fn candidate(row: &Row, order: i64) -> Result<Candidate, RowError> {
    let size = usize::try_from(row.try_get::<_, i64>("size")?)?;
    Ok(Candidate { position: row_position(row)?, size, is_cancelled: row.try_get("cancelled")?, order })
}

/// How many of the rows fit into `bytes`. The first one always does.
fn fitting(rows: &[Candidate], bytes: usize) -> usize {
    let mut total = 0;
    let fits = |row: &&Candidate| {
        total += row.size;
        total <= bytes
    };
    rows.iter().take_while(fits).count().max(1).min(rows.len())
}

fn waiting_row(row: &Row) -> Result<WaitingRow, RowError> {
    let (mut stored, due_at) = (released(row)?, row.try_get::<_, Option<SystemTime>>("due_at")?);
    stored.committed_us = due_at.map_or(stored.committed_us, unix_us);
    let label: &str = row.try_get("reason")?;
    let reason = Reason::ALL.into_iter().find(|reason| reason.as_str() == label).unwrap_or(Reason::BadValue);
    let is_valid = reason == if due_at.is_some() { Reason::Scheduled } else { Reason::Follower };
    let failure = if is_valid { None } else { Some((reason, row.try_get("detail")?)) };
    let is_redirected = row.try_get::<_, Option<&str>>("cause")? == Some(RowCause::Replay.as_str());
    Ok(WaitingRow { row: stored, failure, replay: row.try_get("replay_id")?, is_redirected })
}
