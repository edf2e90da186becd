//! Executes operator requests: release, discard or park rows.
//!
//! A request changes only rows that precede it in the WAL and that neither it nor a later request has
//! changed. It therefore has no effect when it is read again after a restart.

use postrider_relay::Position;
use postrider_relay::quarantine::{AggregateHash, JobResult, Request};
use tokio_postgres::types::Type;

use super::{Parameter, Transaction};
use crate::error::Error;
use crate::sql::position;

/// The aggregates of the rows of scope `key` at the positions in $4 and $5. ($2, $3) is the request's
/// position.
const AGGREGATES_OF_ROWS: &str = "
select distinct q.aggregate_key
from unnest($4, $5) n (commit_lsn, index)
cross join lateral (
  select aggregate_key from postrider.quarantine
  where slot = $1 and commit_lsn = n.commit_lsn and index = n.index
    and scope = 'key' and aggregate_key is not null and {movable by $2, $3} limit 1) q";

/// Changes the state of the aggregates $6 for the request at ($2, $3), with id $4 and author $5.
const MOVE_AGGREGATES: &str = "
update postrider.quarantine
set state = '{state}', command_lsn = $2, command_index = $3, command_id = $4, changed_by = $5,
  changed_at = now()
where slot = $1 and aggregate_key = any ($6) and scope = 'key' and {movable by $2, $3}";

/// Changes the state of the row at ($2, $3) for the request at ($4, $5), with id $6 and author $7.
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

/// Of the aggregates $2 and those of the rows at $3 and $4, selects the ones with no row in the given states.
const WITHOUT_ROWS_IN: &str = "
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
    /// Releases parked rows. Naming a row of scope `key` releases its whole aggregate.
    pub(super) async fn release(&self, request: &Request) -> Result<JobResult, Error> {
        let (at, index) = position::of(request.position);
        let this: [Parameter<'_>; 2] = [(&at, Type::PG_LSN), (&index, Type::INT8)];
        let named_aggregates = self.named_aggregates(request, PARKED).await?;
        let rows = self.change_state(PARKED, "released", request, &named_aggregates).await?;
        Ok(JobResult::Released { rows, aggregates: self.keys(RELEASED, &this).await? })
    }

    /// Parks released rows. Naming a row of scope `key` parks its whole aggregate.
    pub(super) async fn park(&self, request: &Request) -> Result<JobResult, Error> {
        let named_aggregates = self.named_aggregates(request, BEING_SENT).await?;
        let rows = self.change_state(BEING_SENT, "parked", request, &named_aggregates).await?;
        let aggregates = self.without_rows_in(BEING_SENT, &named_aggregates, &request.positions).await?;
        Ok(JobResult::Parked { rows, aggregates })
    }

    /// The aggregates that a request names, directly or through a row in one of these states.
    async fn named_aggregates(&self, request: &Request, states: &str) -> Result<Vec<AggregateHash>, Error> {
        let (at, index) = position::of(request.position);
        let this: [Parameter<'_>; 2] = [(&at, Type::PG_LSN), (&index, Type::INT8)];
        let mut named_aggregates = request.aggregates.clone();
        if !request.positions.is_empty() {
            let (commit_lsns, indexes) = position::of_all(&request.positions);
            let named: [Parameter<'_>; 2] =
                [(&commit_lsns, Type::PG_LSN_ARRAY), (&indexes, Type::INT8_ARRAY)];
            let statement = fill_template(AGGREGATES_OF_ROWS, states, "");
            named_aggregates.extend(self.keys(&statement, &[this, named].concat()).await?);
        }
        Ok(named_aggregates)
    }

    /// Discards parked and released rows. Naming a row discards only that row.
    pub(super) async fn discard(&self, request: &Request) -> Result<JobResult, Error> {
        let rows = self.change_state(UNDELIVERED, "discarded", request, &request.aggregates).await?;
        let free = self.unblocked_aggregates(&request.aggregates, &request.positions).await?;
        Ok(JobResult::Discarded { rows, free })
    }

    /// Changes the state of the aggregates' rows and of individually named rows. Returns their number.
    async fn change_state(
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
            let statement = fill_template(MOVE_AGGREGATES, from, to);
            rows += self.execute(&statement, &[&this[..], &[all]].concat()).await?;
        }
        rows += self.for_each(&fill_template(MOVE_ROW, from, to), &request.positions, &this).await?;
        Ok(rows)
    }

    /// Returns those aggregates that have no undelivered rows left.
    pub(super) async fn unblocked_aggregates(
        &self,
        aggregates: &[AggregateHash],
        rows: &[Position],
    ) -> Result<Vec<AggregateHash>, Error> {
        self.without_rows_in(UNDELIVERED, aggregates, rows).await
    }

    /// See [`WITHOUT_ROWS_IN`].
    async fn without_rows_in(
        &self,
        states: &str,
        aggregates: &[AggregateHash],
        rows: &[Position],
    ) -> Result<Vec<AggregateHash>, Error> {
        let keys = bytes_of(aggregates);
        let (commit_lsns, indexes) = position::of_all(rows);
        let parameters: [Parameter<'_>; 3] =
            [(&keys, Type::BYTEA_ARRAY), (&commit_lsns, Type::PG_LSN_ARRAY), (&indexes, Type::INT8_ARRAY)];
        self.keys(&WITHOUT_ROWS_IN.replace("{states}", states), &parameters).await
    }
}

const PARKED: &str = "'parked'";
const BEING_SENT: &str = "'released'";
const UNDELIVERED: &str = "'parked', 'released'";

/// Fills a statement template with the new state and the condition for rows that the request may change.
fn fill_template(statement: &str, from: &str, to: &str) -> String {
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
