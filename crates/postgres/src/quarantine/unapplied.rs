//! Executes *unapplied* requests, which name rows that their command has not changed.
//!
//! No such request is written any more, but the source may still hold one. Releases up to 0.13.0 wrote them while a relay
//! was starting, and for a role that could not call `postrider.decide`.
//!
//! A request changes only rows that precede it in the WAL and that neither it nor a later request has
//! changed. It therefore has no effect when it is read again after a restart.
//!
//! While the relay's buffer is full, a request is also executed *early*, before the stream reaches it. Its position is
//! not known then, so the rows that it changes get its id but no position, and ids decide which request is later.

use postrider_relay::quarantine::task::{Arrival, RowCounts, TaskOutput};
use postrider_relay::quarantine::{AggregateHash, Request};
use tokio_postgres::types::Type;

use crate::error::Error;
use crate::quarantine::waiting::{CANCELLED, EVENT_OR_REPLAY_CANCELLED};
use crate::quarantine::{Parameter, Transaction};
use crate::sql::position;
use crate::sql::state::RowState::{self, Discarded, Parked, Released, Waiting};
use crate::sql::state::{DEFERRED, States, UNDELIVERED};
use crate::sql::text::{Sql, sql};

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
set state = '{state}', {position $2, $3}, command_id = $4, changed_by = $5,
  changed_at = now()
where slot = $1 and aggregate_key = any ($6) and scope = 'key' and {movable by $2, $3}";

/// Changes the state of the row at ($2, $3) for the request at ($4, $5), with id $6 and author $7.
const MOVE_ROW: &str = "
update postrider.quarantine q
set state = '{state}', {position $4, $5}, command_id = $6, changed_by = $7,
  changed_at = now()
where slot = $1 and commit_lsn = $2 and index = $3 and {movable by $4, $5}";

/// The aggregates that the request at ($2, $3) with id $4 has released, now or when it was read before.
static RELEASED: Sql = sql! {"
select distinct aggregate_key from postrider.quarantine
where slot = $1 and state = {Released} and scope = 'key' and aggregate_key is not null
  and (command_lsn = $2 and command_index = $3 or command_lsn is null and command_id = $4)"};

/// Those of the aggregates $2 that have no undelivered row of a later request.
static NOT_SUPERSEDED: Sql = sql! {"
select k as aggregate_key from unnest($2) k left join lateral (
  select true as found from postrider.quarantine
  where slot = $1 and aggregate_key = k and state in {UNDELIVERED} and scope = 'key' and {{superseded}}
  limit 1) later on true
where later.found is null"};

/// Those of the aggregates $2 that have no released row. Rows after a request stay released, so the first does not tell.
static NOT_RELEASED: Sql = sql! {"
select k as aggregate_key from unnest($2) k left join lateral (
  select true as found from postrider.quarantine
  where slot = $1 and aggregate_key = k and state = {Released} and scope = 'key' limit 1) released on true
where released.found is null"};

/// A request's change of state.
#[derive(Clone, Copy)]
struct Change<'a> {
    request: &'a Request,
    arrival: Arrival,
    from: States,
    to: RowState,
}

impl Transaction<'_> {
    /// Releases parked rows, so that the relay sends them.
    ///
    /// If the request names a row of scope `key`, the row's whole aggregate is released. If it names a scheduled row, that
    /// row is released before its due time. A scheduled row is left unchanged if its event or its replay is cancelled.
    pub(super) async fn release(&self, request: &Request, arrival: Arrival) -> Result<TaskOutput, Error> {
        let change = Change { request, arrival, from: States(&[Parked]), to: Released };
        let mut rows = self.change_state(change, &self.named_aggregates(change).await?).await?;
        // Cancelled replays are recorded in `postrider.command`, which the relay's role may be unable to read.
        let cancelled = if self.may_read_requests().await? { &EVENT_OR_REPLAY_CANCELLED } else { &CANCELLED };
        // A plain comparison with the state would let the planner choose the index of all scheduled rows.
        let statement = format!(
            "{} and state <> {Waiting} and not {cancelled}",
            Change { from: DEFERRED, ..change }.fill(MOVE_ROW)
        );
        let sent = self.change_rows(change, &statement).await?;
        self.count(RowCounts {
            quarantined: sent.cast_signed(),
            scheduled: -sent.cast_signed(),
            ..RowCounts::default()
        });
        rows += sent;
        let (at, index) = position::of(request.position);
        let this: [Parameter<'_>; 3] = [(&at, Type::PG_LSN), (&index, Type::INT8), (&request.id, Type::INT8)];
        Ok(TaskOutput::Changed { rows, aggregates: self.keys(&RELEASED, &this).await? })
    }

    /// Parks released rows. Naming a row of scope `key` parks its whole aggregate.
    pub(super) async fn park(&self, request: &Request, arrival: Arrival) -> Result<TaskOutput, Error> {
        let change = Change { request, arrival, from: States(&[Released]), to: Parked };
        let rows = self.change_state(change, &self.named_aggregates(change).await?).await?;
        let heads = self.heads(&request.aggregates, &request.positions).await?;
        let keys: Vec<_> = heads.iter().map(|head| head.key).collect();
        let aggregates = self.keys(&NOT_RELEASED, &[(&bytes_of(&keys), Type::BYTEA_ARRAY)]).await?;
        Ok(TaskOutput::Changed { rows, aggregates })
    }

    /// The aggregates that a request names, directly or through a row that it may change. An aggregate is left out if
    /// some of its rows must stay as they are, because the others would overtake those.
    async fn named_aggregates(&self, change: Change<'_>) -> Result<Vec<AggregateHash>, Error> {
        let request = change.request;
        let (at, index) = position::of(request.position);
        let this: [Parameter<'_>; 2] = [(&at, Type::PG_LSN), (&index, Type::INT8)];
        let mut named_aggregates = request.aggregates.clone();
        if !request.positions.is_empty() {
            let (commit_lsns, indexes) = position::of_all(&request.positions);
            let named: [Parameter<'_>; 2] =
                [(&commit_lsns, Type::PG_LSN_ARRAY), (&indexes, Type::INT8_ARRAY)];
            named_aggregates
                .extend(self.keys(&change.fill(AGGREGATES_OF_ROWS), &[this, named].concat()).await?);
        }
        self.keys(&change.fill(&NOT_SUPERSEDED), &[(&bytes_of(&named_aggregates), Type::BYTEA_ARRAY)]).await
    }

    /// Discards parked and released rows. Naming a row discards only that row.
    pub(super) async fn discard(&self, request: &Request, arrival: Arrival) -> Result<TaskOutput, Error> {
        let change = Change { request, arrival, from: UNDELIVERED, to: Discarded };
        let rows = self.change_state(change, &request.aggregates).await?;
        let aggregates = self.unblocked_aggregates(&request.aggregates, &request.positions).await?;
        Ok(TaskOutput::Changed { rows, aggregates })
    }

    /// Changes the state of the aggregates' rows and of individually named rows. Returns their number.
    async fn change_state(&self, change: Change<'_>, aggregates: &[AggregateHash]) -> Result<u64, Error> {
        let mut rows = 0;
        if !aggregates.is_empty() {
            let Request { position, id, by, .. } = change.request;
            let (at, index) = position::of(*position);
            let parameters: [Parameter<'_>; 5] = [
                (&at, Type::PG_LSN),
                (&index, Type::INT8),
                (id, Type::INT8),
                (by, Type::TEXT),
                (&bytes_of(aggregates), Type::BYTEA_ARRAY),
            ];
            rows += self.execute(&change.fill(MOVE_AGGREGATES), &parameters).await?;
        }
        Ok(rows + self.change_rows(change, &change.fill(MOVE_ROW)).await?)
    }

    /// Runs a statement with the parameters of [`MOVE_ROW`] for each row that the request names.
    async fn change_rows(&self, change: Change<'_>, statement: &str) -> Result<u64, Error> {
        let Request { position, id, by, positions, .. } = change.request;
        let (at, index) = position::of(*position);
        let this: [Parameter<'_>; 4] =
            [(&at, Type::PG_LSN), (&index, Type::INT8), (id, Type::INT8), (by, Type::TEXT)];
        self.for_each(statement, positions, &this).await
    }
}

impl Change<'_> {
    /// Fills a statement template with the new state and the conditions for rows that the request may change.
    fn fill(self, statement: &str) -> String {
        let (Self { from, to, .. }, id) = (self, self.request.id);
        let superseded = match self.arrival {
            Arrival::Stream => format!("(command_lsn is null and command_id >= {id})"),
            Arrival::Early => format!("(command_id >= {id})"),
        };
        let mut statement = statement.replace("{state}", to.as_str()).replace("{superseded}", &superseded);
        for (lsn, index) in [("$2", "$3"), ("$4", "$5")] {
            let precedes = format!("(commit_lsn, index) < ({lsn}, {index})");
            let (position, order) = match self.arrival {
                Arrival::Stream => (
                    format!("command_lsn = {lsn}, command_index = {index}"),
                    format!(
                        "{precedes} and (command_lsn is null or (command_lsn, command_index) < ({lsn}, {index}))"
                    ),
                ),
                // Only a discard must spare rows that may follow the request. The others move whole aggregates.
                Arrival::Early => (
                    "command_lsn = null, command_index = null".to_owned(),
                    if to == Discarded { precedes } else { "true".to_owned() },
                ),
            };
            // A row that an executed discard names is not undelivered, so a later retry has only overtaken this one.
            let superseded = if to == Discarded { "false" } else { &superseded };
            let movable = format!("state in {from} and {order} and {superseded} is not true");
            statement = statement
                .replace(&format!("{{position {lsn}, {index}}}"), &position)
                .replace(&format!("{{movable by {lsn}, {index}}}"), &movable);
        }
        statement
    }
}

fn bytes_of(keys: &[AggregateHash]) -> Vec<&[u8]> {
    keys.iter().map(|AggregateHash(bytes)| bytes.as_slice()).collect()
}
