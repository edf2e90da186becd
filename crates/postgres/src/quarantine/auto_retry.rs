//! Chooses and releases the rows for one round of `quarantine.auto_retry`.
//!
//! The unit of a retry is a parked aggregate or an independent row. On each failing route, one unit is released
//! as a probe. The others follow once a row of that route has been delivered after its latest failure.

use postrider_relay::quarantine::task::TaskOutput;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::Transaction;
use crate::error::Error;
use crate::preflight::schema_level::SchemaLevel;
use crate::sql::position::position;
use crate::sql::state::RowState::{Delivered, Parked, Released};
use crate::sql::state::UNDELIVERED;
use crate::sql::text::{Sql, sql};

/// Selects the first row of each unit to release: the probes, and the units of routes that work again.
fn choose(schema: SchemaLevel) -> String {
    let cause = schema.or_null(SchemaLevel::SCHEDULING, "cause");
    format!(
        "with undelivered as (
      select commit_lsn, index, state, reason, exchange, routing_key, changed_at,
             case when scope = 'key' then aggregate_key end as key,
             -- Earlier releases stored no cause, but their texts for a failed route are known.
             coalesce({cause} in ('route', 'follower'),
                      reason in ('unrouted', 'unconfirmed', 'follower')
                      or reason = 'channel_closed' and detail ~ '^(not tried|[^:]*: 40[34] )')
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

static RELEASE_AGGREGATES: Sql = sql! {"
    update postrider.quarantine set state = {Released}, changed_at = now()
    where slot = $1 and aggregate_key = any ($2) and state = {Parked} and scope = 'key'"};

static RELEASE_ROW: Sql = sql! {"
    update postrider.quarantine set state = {Released}, changed_at = now()
    where slot = $1 and commit_lsn = $2 and index = $3 and state = {Parked}"};

/// All aggregates with released rows. This includes those of a round whose commit was not observed.
static RELEASED: Sql = sql! {"
    select distinct aggregate_key from postrider.quarantine
    where slot = $1 and state = {Released} and scope = 'key' and aggregate_key is not null"};

impl Transaction<'_> {
    pub(super) async fn auto_retry(&self) -> Result<TaskOutput, Error> {
        let (mut keys, mut independent) = (Vec::new(), Vec::new());
        let decode = |row: &Row| Ok((row.try_get::<_, Option<Vec<u8>>>(0)?, position(row, 1)?));
        for (key, position) in self.query(&choose(self.schema), &[], decode).await? {
            match key {
                Some(key) => keys.push(key),
                None => independent.push(position),
            }
        }
        let rows = self.execute(&RELEASE_AGGREGATES, &[(&keys, Type::BYTEA_ARRAY)]).await?
            + self.for_each(&RELEASE_ROW, &independent, &[]).await?;
        Ok(TaskOutput::Changed { rows, aggregates: self.keys(&RELEASED, &[]).await? })
    }
}
