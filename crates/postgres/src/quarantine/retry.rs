//! Retries failed events: releases rows automatically, reads the released rows in batches, and stores their results.

use postrider_relay::Position;
use postrider_relay::quarantine::task::TaskOutput;
use postrider_relay::quarantine::{AggregateHash, FailedRetry};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::read::stored_row;
use super::store::SIZE;
use super::{Parameter, Transaction, row_position};
use crate::error::Error;
use crate::sql::position;
use crate::sql::state::RowState::{Delivered, Parked, Released};
use crate::sql::state::UNDELIVERED;

/// Marks the row at position ($2, $3) as delivered. This overrides a decision that came after
/// the row was read.
const DELIVERED: &str = "
update postrider.quarantine set state = 'delivered', changed_at = now()
where slot = $1 and commit_lsn = $2 and index = $3 and state <> 'delivered'";

/// Parks the remaining released rows of aggregate $2.
const PARK_FOLLOWERS: &str = "
update postrider.quarantine set state = 'parked', changed_at = now()
where slot = $1 and aggregate_key = $2 and state = 'released' and scope = 'key'";

/// Selects the first row of each unit to release: the probes, and the units of routes that work again.
fn units_to_release() -> String {
    format!(
        "with undelivered as (
      select commit_lsn, index, state, reason, exchange, routing_key, changed_at,
             case when scope = 'key' then aggregate_key end as key,
             (cause in ('route', 'follower')) is true
             -- An operator's decision stands, unless it was a retry.
             and (command_id is null or command_id in (select id from postrider.command where verb = 'retry'))
               as eligible
      from postrider.quarantine where slot = $1 and state in {UNDELIVERED}
    ), heads as (
      (select distinct on (key) *, bool_and(eligible) over unit as all_eligible, count(*) over unit as size
       from undelivered where key is not null
       window unit as (partition by key) order by key, commit_lsn, index)
      union all
      select *, eligible, 1 from undelivered where key is null
    ), candidates as (
      select key, commit_lsn, index, state, exchange, routing_key, changed_at, size
      from heads where all_eligible and reason <> 'follower'
    ), by_route as (
      select *, row_number() over (route order by state <> {Parked}, changed_at, commit_lsn, index) as turn,
             bool_or(state = {Released}) over route as probing,
             max(changed_at) filter (where state = {Delivered}) over route
               > max(changed_at) filter (where state = {Parked}) over route as works
      from (select * from candidates
            union all
            select null, null, null, {Delivered}, exchange, routing_key, max(changed_at), 0
            from postrider.quarantine
            where slot = $1 and state = {Delivered} and exists (select from candidates)
            group by exchange, routing_key) history
      window route as (partition by exchange, routing_key)
    )
    select key, commit_lsn, index from by_route where state = {Parked} and works
    union all
    -- A failed probe rewrites every row of its aggregate twice, so large aggregates are probed less often.
    (select key, commit_lsn, index from by_route
     where state = {Parked} and works is not true and turn = 1 and not probing
       and changed_at < now() - size * interval '1 millisecond'
     order by changed_at limit 100)
    order by commit_lsn, index limit 10000"
    )
}

const RELEASE_AGGREGATES: &str = "
update postrider.quarantine set state = 'released', changed_at = now()
where slot = $1 and aggregate_key = any ($2) and state = 'parked' and scope = 'key'";

const RELEASE_ROW: &str = "
update postrider.quarantine set state = 'released', changed_at = now()
where slot = $1 and commit_lsn = $2 and index = $3 and state = 'parked'";

/// All aggregates with released rows. This includes those of a round whose commit was not observed.
const RELEASED: &str = "
select distinct aggregate_key from postrider.quarantine
where slot = $1 and state = 'released' and scope = 'key' and aggregate_key is not null";

impl Transaction<'_> {
    /// Reads the oldest released rows that are not in flight, up to `rows` rows and `bytes`.
    pub(super) async fn page(
        &self,
        busy: &[AggregateHash],
        busy_rows: &[Position],
        rows: usize,
        bytes: usize,
    ) -> Result<TaskOutput, Error> {
        let busy: Vec<&[u8]> = busy.iter().map(|AggregateHash(bytes)| bytes.as_slice()).collect();
        let (lsns, indexes) = position::of_all(busy_rows);
        let parameters: [Parameter<'_>; 3] =
            [(&busy, Type::BYTEA_ARRAY), (&lsns, Type::PG_LSN_ARRAY), (&indexes, Type::INT8_ARRAY)];
        // One extra row shows whether more remain.
        let candidates = format!(
            "select commit_lsn, index, {SIZE} as size from postrider.quarantine
             where slot = $1 and state = {Released}
               and (scope <> 'key' or aggregate_key is null or aggregate_key <> all ($2))
               and (commit_lsn, index) not in (select * from unnest($3, $4))
             order by commit_lsn, index limit {rows} + 1"
        );
        let (mut picked, has_more) = self.pick(&candidates, &parameters, bytes, row_position).await?;
        let more = has_more || picked.len() > rows;
        picked.truncate(rows);
        Ok(TaskOutput::Page { rows: self.fetch(&picked, stored_row).await?, more })
    }

    /// Marks confirmed rows as delivered.
    pub(super) async fn record_delivered(&self, positions: &[Position]) -> Result<TaskOutput, Error> {
        let rows = self.for_each(DELIVERED, positions, &[]).await?;
        Ok(TaskOutput::Changed { rows, aggregates: self.unblocked_aggregates(&[], positions).await? })
    }

    /// Parks a row whose retry failed, together with the rest of its aggregate.
    pub(super) async fn park_again(&self, row: &FailedRetry) -> Result<TaskOutput, Error> {
        let (commit_lsn, index) = position::of(row.position);
        let (attempts, detail) = (i64::from(row.attempts), self.storable(&row.detail));
        let parameters: [Parameter<'_>; 6] = [
            (&commit_lsn, Type::PG_LSN),
            (&index, Type::INT8),
            (&row.reason.as_str(), Type::TEXT),
            (&detail, Type::TEXT),
            (&attempts, Type::INT8),
            (&row.cause.as_str(), Type::TEXT),
        ];
        let statement = format!(
            "update postrider.quarantine
             set state = {Parked}, reason = $4, detail = $5, cause = $7, changed_at = now(),
               attempts = least(attempts::bigint + $6, 2147483647)::integer
             where slot = $1 and commit_lsn = $2 and index = $3 and state = {Released}
             returning case when scope = 'key' then aggregate_key end as key"
        );
        let keys: Vec<Option<Vec<u8>>> =
            self.query(&statement, &parameters, |row| Ok(row.try_get("key")?)).await?;
        if let Some(Some(key)) = keys.first() {
            self.execute(PARK_FOLLOWERS, &[(key, Type::BYTEA)]).await?;
        }
        Ok(TaskOutput::Done)
    }

    /// Releases the rows for one round of `quarantine.auto_retry`.
    ///
    /// The unit of a retry is a parked aggregate or an independent row. On each failing route, one unit is released
    /// as a probe. The others follow once a row of that route has been delivered after its latest failure.
    pub(super) async fn auto_retry(&self) -> Result<TaskOutput, Error> {
        let (mut keys, mut independent) = (Vec::new(), Vec::new());
        let decode = |row: &Row| Ok((row.try_get::<_, Option<Vec<u8>>>("key")?, row_position(row)?));
        for (key, position) in self.query(&units_to_release(), &[], decode).await? {
            match key {
                Some(key) => keys.push(key),
                None => independent.push(position),
            }
        }
        let rows = self.execute(RELEASE_AGGREGATES, &[(&keys, Type::BYTEA_ARRAY)]).await?
            + self.for_each(RELEASE_ROW, &independent, &[]).await?;
        Ok(TaskOutput::Changed { rows, aggregates: self.keys(RELEASED, &[]).await? })
    }
}
