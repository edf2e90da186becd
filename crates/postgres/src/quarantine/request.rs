//! What operators ask: release rows, discard them, or park what is released.
//!
//! A request moves only what stood in the table before it and was not moved by it already, or later: read again
//! after a restart, it finds nothing to do.

use postrider_relay::Position;
use postrider_relay::quarantine::{AggregateHash, JobResult, Request};
use tokio_postgres::types::Type;

use super::{Parameter, Transaction};
use crate::error::Error;
use crate::position;

/// $2, $3 the request; $4, $5 the rows it names: the aggregates of those of scope `key`.
const MEANT_BY_ROWS: &str = "
select distinct q.aggregate_key
from unnest($4, $5) n (commit_lsn, index)
cross join lateral (
  select aggregate_key from postrider.quarantine
  where slot = $1 and commit_lsn = n.commit_lsn and index = n.index
    and scope = 'key' and aggregate_key is not null and {movable by $2, $3} limit 1) q";

/// $2, $3 the request, $4 its id, $5 whose it is; $6 aggregates.
const MOVE_AGGREGATES: &str = "
update postrider.quarantine
set state = '{state}', command_lsn = $2, command_index = $3, command_id = $4, changed_by = $5,
  changed_at = now()
where slot = $1 and aggregate_key = any ($6) and scope = 'key' and {movable by $2, $3}";

/// $2, $3 a row; $4, $5 the request, $6 its id, $7 whose it is.
const MOVE_ROW: &str = "
update postrider.quarantine
set state = '{state}', command_lsn = $4, command_index = $5, command_id = $6, changed_by = $7,
  changed_at = now()
where slot = $1 and commit_lsn = $2 and index = $3 and {movable by $4, $5}";

/// The aggregates that this request ($2, $3) has released, now or when it was read before.
const RELEASED: &str = "
select distinct aggregate_key from postrider.quarantine
where slot = $1 and state = 'released' and scope = 'key' and aggregate_key is not null
  and command_lsn = $2 and command_index = $3";

/// Those of the aggregates ($2), and of the rows' ($3, $4), in which nothing is in one of these states.
const WITHOUT: &str = "
select k.aggregate_key
from (
  select unnest($2) as aggregate_key
  union
  select q.aggregate_key
  from unnest($3, $4) n (commit_lsn, index)
  cross join lateral (
    select aggregate_key from postrider.quarantine
    where slot = $1 and commit_lsn = n.commit_lsn and index = n.index
      and scope = 'key' and aggregate_key is not null limit 1) q) k
left join lateral (
  select true as waits from postrider.quarantine
  where slot = $1 and aggregate_key = k.aggregate_key and state in ({states})
    and scope = 'key' limit 1) u on true
where u.waits is null";

impl Transaction<'_> {
    /// Parked rows become `released`; a row of scope `key` means its aggregate.
    pub(super) async fn release(&self, request: &Request) -> Result<JobResult, Error> {
        let (at, index) = position::of(request.position);
        let this: [Parameter<'_>; 2] = [(&at, Type::PG_LSN), (&index, Type::INT8)];
        let meant = self.meant(request, PARKED).await?;
        let rows = self.moved(PARKED, "released", request, &meant).await?;
        Ok(JobResult::Released { rows, aggregates: self.keys(RELEASED, &this).await? })
    }

    /// Released rows become `parked`; a row of scope `key` means its aggregate.
    pub(super) async fn park(&self, request: &Request) -> Result<JobResult, Error> {
        let meant = self.meant(request, BEING_SENT).await?;
        let rows = self.moved(BEING_SENT, "parked", request, &meant).await?;
        Ok(JobResult::Parked {
            rows,
            aggregates: self.without(BEING_SENT, &meant, &request.positions).await?,
        })
    }

    /// The aggregates that a request names, or of which it names a row in one of these states.
    async fn meant(&self, request: &Request, states: &str) -> Result<Vec<AggregateHash>, Error> {
        let (at, index) = position::of(request.position);
        let this: [Parameter<'_>; 2] = [(&at, Type::PG_LSN), (&index, Type::INT8)];
        let mut meant = request.aggregates.clone();
        if !request.positions.is_empty() {
            let (commit_lsns, indexes) = position::of_all(&request.positions);
            let named: [Parameter<'_>; 2] =
                [(&commit_lsns, Type::PG_LSN_ARRAY), (&indexes, Type::INT8_ARRAY)];
            let statement = filled(MEANT_BY_ROWS, states, "");
            meant.extend(self.keys(&statement, &[this, named].concat()).await?);
        }
        Ok(meant)
    }

    /// Parked and released rows become `discarded`; a row means itself.
    pub(super) async fn discard(&self, request: &Request) -> Result<JobResult, Error> {
        let rows = self.moved(UNDELIVERED, "discarded", request, &request.aggregates).await?;
        Ok(JobResult::Discarded { rows, free: self.free(&request.aggregates, &request.positions).await? })
    }

    /// Moves the rows of the aggregates, and those that the request names one by one, to another state; how many.
    async fn moved(
        &self,
        from: &str,
        to: &str,
        request: &Request,
        aggregates: &[AggregateHash],
    ) -> Result<u64, Error> {
        let (at, index) = position::of(request.position);
        let keys = bytes_of(aggregates);
        let this: [Parameter<'_>; 4] =
            [(&at, Type::PG_LSN), (&index, Type::INT8), (&request.id, Type::INT8), (&request.by, Type::TEXT)];
        let mut rows = 0;
        if !keys.is_empty() {
            let all: Parameter<'_> = (&keys, Type::BYTEA_ARRAY);
            let statement = filled(MOVE_AGGREGATES, from, to);
            rows += self.execute(&statement, &[&this[..], &[all]].concat()).await?;
        }
        rows += self.for_each(&filled(MOVE_ROW, from, to), &request.positions, &this).await?;
        Ok(rows)
    }

    /// The aggregates in which nothing is undelivered.
    pub(super) async fn free(
        &self,
        aggregates: &[AggregateHash],
        rows: &[Position],
    ) -> Result<Vec<AggregateHash>, Error> {
        self.without(UNDELIVERED, aggregates, rows).await
    }

    /// See [`WITHOUT`].
    async fn without(
        &self,
        states: &str,
        aggregates: &[AggregateHash],
        rows: &[Position],
    ) -> Result<Vec<AggregateHash>, Error> {
        let keys = bytes_of(aggregates);
        let (commit_lsns, indexes) = position::of_all(rows);
        let parameters: [Parameter<'_>; 3] =
            [(&keys, Type::BYTEA_ARRAY), (&commit_lsns, Type::PG_LSN_ARRAY), (&indexes, Type::INT8_ARRAY)];
        self.keys(&WITHOUT.replace("{states}", states), &parameters).await
    }
}

const PARKED: &str = "'parked'";
const BEING_SENT: &str = "'released'";
const UNDELIVERED: &str = "'parked', 'released'";

/// A statement with its new state, and with what a request may move: what stood there before it in one of these
/// states, and was moved by nobody later.
fn filled(statement: &str, from: &str, to: &str) -> String {
    let movable = |request| {
        format!(
            "state in ({from}) and (commit_lsn, index) < ({request}) \
             and (command_lsn is null or (command_lsn, command_index) < ({request}))"
        )
    };
    statement
        .replace("{state}", to)
        .replace("{movable by $2, $3}", &movable("$2, $3"))
        .replace("{movable by $4, $5}", &movable("$4, $5"))
}

fn bytes_of(keys: &[AggregateHash]) -> Vec<&[u8]> {
    keys.iter().map(|AggregateHash(bytes)| bytes.as_slice()).collect()
}
