//! `postrider replay`: sends events from the outbox table again.
//!
//! Each row is embedded in a request in `postrider.command`. The relay receives it through the slot, in order
//! with other events, and needs no access to the outbox. The request is deleted in the same transaction, so
//! the copy of the payload exists only in the WAL or in `postrider.captured`.

pub(crate) mod control;
mod location;

use std::collections::HashSet;
use std::ops::Range;

use postrider_relay::{AggregateKey, Columns, Lsn, Role, RowFilter};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use self::location::{RowLocation, from_locations, query_locations};
use crate::connect::admin::Admin;

use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::operator::events::EventFilter;
use crate::operator::quarantine_view::SCAN_TIMEOUT;
use crate::source::backfill::order;
use crate::source::backfill::outbox_table::Outbox;
use crate::source::backfill::records::Records;
use crate::sql::quote::{comma_list, literal, quoted};
use crate::sql::state::RowState::{Cancelled, Discarded, Parked};
use crate::sql::state::{HAS_REPLAY_HEADER, IS_DECISION};
use crate::sql::target::{RelayTarget, TableName};

/// Selects events to replay. An event must match every criterion that is set, and any one value of a list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replay {
    /// Event ids.
    pub ids: Vec<String>,
    /// Aggregates.
    pub aggregates: Vec<AggregateKey>,
    /// The earliest event time (inclusive), in any format that PostgreSQL accepts.
    pub since: Option<String>,
    /// The latest event time (exclusive).
    pub until: Option<String>,
}

/// The locations of the rows that a [`Replay`] selects, in sending order.
#[derive(Clone, Debug, Default)]
pub struct ReplayPlan {
    outboxes: Vec<Outbox>,
    rows: Vec<RowLocation>,
    is_order_approximate: bool,
}

/// Requests per transaction.
const BATCH: usize = 500;

impl ReplayPlan {
    /// The number of selected events.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Whether the table lacks the evidence to send some aggregate's events in commit order.
    pub fn is_order_approximate(&self) -> bool {
        self.is_order_approximate
    }

    /// Whether no event was selected.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Removes the rows with these indexes, and returns their number.
    fn remove(&mut self, indexes: &HashSet<usize>) -> usize {
        let mut numbers = 0..;
        self.rows.retain(|_| numbers.next().is_some_and(|number| !indexes.contains(&number)));
        indexes.len()
    }
}

/// Where a replay sends its events.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub enum ReplayTo<'a> {
    /// Each event takes its own route.
    OwnRoute,
    Exchange(&'a str),
    Queue(&'a str),
}

impl Admin {
    /// Finds the matching rows that are currently in the outbox tables.
    pub async fn plan_replay(
        &self,
        target: &RelayTarget,
        columns: &Columns,
        replay: &Replay,
    ) -> Result<ReplayPlan, Error> {
        let Replay { ids, aggregates, since, until } = replay.clone();
        self.plan_replay_of(
            target,
            columns,
            &EventFilter { ids, aggregates, types: Vec::new(), since, until },
        )
        .await
    }

    /// Like [`Self::plan_replay`], with all criteria.
    #[doc(hidden)]
    pub async fn plan_replay_of(
        &self,
        target: &RelayTarget,
        columns: &Columns,
        filter: &EventFilter,
    ) -> Result<ReplayPlan, Error> {
        let outboxes = self.searchable_outboxes(target, columns, filter).await?;
        if let Some(outbox) = outboxes.iter().find(|outbox| outbox.part(Role::Id).is_none()) {
            let what = format!("the table {} has no column for outbox.id", outbox.name);
            let why = "its message ids are derived from WAL positions, which the table does not store, \
                so consumers would treat replayed events as new ones";
            return Err(FatalProblem::new(Reason::MissingColumn, what, why).into());
        }
        let table = |outbox: &Outbox| {
            format!(
                "select e.number, e.approximate, {}
                 from e join {} o on o.ctid = e.place and o.tableoid = e.relation where e.outbox = {}",
                RowLocation::columns(outbox),
                outbox.from(),
                outbox.oid
            )
        };
        let statement = format!(
            "with e as materialized ({}) {} order by 1",
            order::in_order(&outboxes, |outbox| filter.condition(outbox, columns)),
            outboxes.iter().map(table).collect::<Vec<_>>().join(" union all ")
        );
        self.create_helper_functions("look for the events", &statement).await?;
        let found =
            self.query_within("look for the events", Operation::Operate, SCAN_TIMEOUT, &statement, &[]).await;
        let found = found.map_err(|error| self.with_select_grants(error, &outboxes))?;
        let is_order_approximate = found.iter().any(|row| row.get("approximate"));
        Ok(ReplayPlan { outboxes, rows: found.iter().map(RowLocation::read).collect(), is_order_approximate })
    }

    /// Removes the rows that `filter` rejects from the plan, and returns their number.
    pub async fn filter_replay(&self, plan: &mut ReplayPlan, filter: &RowFilter) -> Result<usize, Error> {
        let mut rejected = HashSet::new();
        for outbox in &plan.outboxes {
            let mut filtered = outbox.clone();
            filtered.columns.retain(|column| filter.reads(&column.name));
            let columns: Vec<_> =
                filtered.columns.iter().map(|column| (&*column.name, column.type_id)).collect();
            let on_row = |number, row: &Row| {
                if !filter.matches(&columns, &row.get::<_, Vec<_>>(1)) {
                    rejected.insert(number);
                }
            };
            self.scan_plan("apply outbox.only", plan, outbox, &filtered.bytes(self.0.encoding), on_row)
                .await?;
        }
        Ok(plan.remove(&rejected))
    }

    /// Removes the events that an operator has cancelled from the plan. Returns their number, and the number of discarded
    /// events, which stay in the plan.
    #[doc(hidden)]
    pub async fn apply_decisions(
        &self,
        target: &RelayTarget,
        plan: &mut ReplayPlan,
    ) -> Result<(usize, usize), Error> {
        let Some(records) = Records::of(self, target).await? else { return Ok((0, 0)) };
        let (mut cancelled, mut discarded) = (HashSet::new(), 0);
        for outbox in &plan.outboxes {
            let Some(records) = records.of_row(outbox) else { continue };
            // Events that the application has cancelled are not excluded here, because the relay checks each copy before
            // it sends it. The relay may not have marked their rows yet, so excluding them would make the counts depend
            // on its progress.
            let columns = format!(
                "(select every(q.state = {Cancelled}) {records} and {IS_DECISION}
                    and (q.state = {Discarded} or q.changed_by is not null))"
            );
            let on_row = |number, row: &Row| match row.get(1) {
                Some(true) => _ = cancelled.insert(number),
                Some(false) => discarded += 1,
                None => {}
            };
            self.scan_plan("look for discarded events", plan, outbox, &columns, on_row).await?;
        }
        Ok((plan.remove(&cancelled), discarded))
    }

    /// Selects `columns` for the plan's rows of one table, and passes each result with its index in the plan. The columns
    /// start at number 1.
    async fn scan_plan(
        &self,
        what: &str,
        plan: &ReplayPlan,
        outbox: &Outbox,
        columns: &str,
        mut on_row: impl FnMut(usize, &Row),
    ) -> Result<(), Error> {
        let statement = format!("select e.at::oid, {columns} {}", from_locations(outbox));
        self.create_helper_functions(what, &statement).await?;
        for (number, batch) in plan.rows.chunks(BATCH).enumerate() {
            for row in query_locations(self, what, &statement, batch).await? {
                on_row(number * BATCH + row.get::<_, u32>(0) as usize - 1, &row);
            }
        }
        Ok(())
    }

    /// Adds the SELECT grants for the outbox tables to a privilege error.
    pub(crate) fn with_select_grants(&self, error: Error, outboxes: &[Outbox]) -> Error {
        let names: Vec<&str> = outboxes
            .iter()
            .flat_map(|outbox| [outbox.name.schema.as_str(), outbox.name.table.as_str()])
            .collect();
        error.if_denied_on(&names, |problem| {
            let role = quoted(&self.0.server.user);
            problem.why = format!("role {role} may not read the outbox");
            let grant = |outbox: &Outbox| format!("grant select on {} to {role}", outbox.name);
            problem.cure = outboxes.iter().map(grant).collect();
        })
    }

    /// Submits the replay requests, optionally overriding the exchange. `on_progress` receives the number
    /// submitted.
    ///
    /// Returns the number of rows that still existed, and a WAL position that the slot passes once all of
    /// them are delivered or quarantined.
    pub async fn replay(
        &self,
        target: &RelayTarget,
        plan: &ReplayPlan,
        exchange: Option<&str>,
        on_progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<(u64, Lsn), Error> {
        let to = exchange.map_or(ReplayTo::OwnRoute, ReplayTo::Exchange);
        let mut submitted = 0;
        for first in (0..plan.len()).step_by(BATCH) {
            let rows = first..plan.len().min(first + BATCH);
            submitted += self.submit_replay_rows(target, plan, rows, to, None).await?;
            on_progress(submitted);
        }
        Ok((submitted, self.source_end(target.slot()).await?))
    }

    /// Submits some rows of the plan in one transaction, and returns the number that still existed. `id` comes from
    /// [`Self::start_replay`].
    #[doc(hidden)]
    pub async fn submit_replay_rows(
        &self,
        target: &RelayTarget,
        plan: &ReplayPlan,
        rows: Range<usize>,
        to: ReplayTo<'_>,
        id: Option<i64>,
    ) -> Result<u64, Error> {
        let what = "submit the replay requests";
        let statement = insert(target, &plan.outboxes, to, id);
        self.begin(what).await?;
        let inserted = query_locations(self, what, &statement, &plan.rows[rows]).await?;
        let ids: Vec<i64> = inserted.iter().map(|row| row.get(0)).collect();
        let delete = "delete from postrider.command where id = any($1)";
        self.query_within(what, Operation::Operate, SCAN_TIMEOUT, delete, &[(&ids, Type::INT8_ARRAY)])
            .await?;
        self.with_timeout(what, Operation::Operate, SCAN_TIMEOUT, self.0.client.end("commit")).await?;
        Ok(ids.len() as u64)
    }

    /// Returns the sizes of the next few rows of the plan from `first` on, as text. A deleted row has size 0.
    #[doc(hidden)]
    pub async fn replay_row_sizes(&self, plan: &ReplayPlan, first: usize) -> Result<Vec<usize>, Error> {
        let rows = &plan.rows[first..plan.len().min(first + BATCH)];
        let mut sizes = vec![0; rows.len()];
        for outbox in &plan.outboxes {
            let statement =
                format!("select e.at::oid, octet_length(row(o.*)::text)::oid {}", from_locations(outbox));
            for row in query_locations(self, "measure the events", &statement, rows).await? {
                sizes[row.get::<_, u32>(0) as usize - 1] = row.get::<_, u32>(1) as usize;
            }
        }
        Ok(sizes)
    }

    /// Counts the replayed events that were quarantined at or after this position.
    pub async fn replays_parked(&self, target: &RelayTarget, since: Lsn) -> Result<u64, Error> {
        Ok(self.parked_replay_rows(target, since, None).await?.iter().map(|(_, events)| events).sum())
    }

    /// Like [`Self::replays_parked`], but for each reason, and only for one replay if its id is known.
    #[doc(hidden)]
    pub async fn parked_replay_rows(
        &self,
        target: &RelayTarget,
        since: Lsn,
        id: Option<i64>,
    ) -> Result<Vec<(String, u64)>, Error> {
        let own = id.map_or_else(String::new, |id| format!("and coalesce(q.replay_id, {id}) = {id}"));
        let statement = format!(
            "select q.reason, count(*) from postrider.quarantine q
             where q.slot = $1 and q.commit_lsn >= '{since}' and q.state = {Parked} and {HAS_REPLAY_HEADER} {own}
             group by 1 order by 1"
        );
        let rows =
            self.query("count quarantined replays", Operation::Operate, &statement, &[target.slot()]).await?;
        Ok(rows.iter().map(|row| (row.get(0), row.get::<_, i64>(1).cast_unsigned())).collect())
    }
}

/// Builds the INSERT of the requests, for [`query_locations`].
fn insert(target: &RelayTarget, outboxes: &[Outbox], to: ReplayTo<'_>, id: Option<i64>) -> String {
    let id = id.map_or_else(String::new, |id| format!("'id', {id},"));
    let destination = match to {
        ReplayTo::OwnRoute => "'exchange', null".to_owned(),
        ReplayTo::Exchange(name) => format!("'exchange', {}", literal(name)),
        ReplayTo::Queue(name) => format!("'exchange', '', 'queue', {}", literal(name)),
    };
    let table = |outbox: &Outbox| {
        let TableName { schema, table } = &outbox.name;
        format!(
            "select e.at, jsonb_build_object({id} 'slot', {}, 'table', jsonb_build_array({}, {}),
               {destination}, 'columns', (
                 select jsonb_agg(jsonb_build_array(c.name, c.type, c.cell) order by c.at)
                 from unnest(array[{}]::text[], array[{}]::bigint[], {}) with ordinality c(name, type, cell, at)))
               as argument
             {}",
            literal(target.slot()),
            literal(schema),
            literal(table),
            comma_list(outbox.columns.iter().map(|column| literal(&column.name))),
            outbox.type_ids(),
            outbox.cells(),
            from_locations(outbox)
        )
    };
    let tables: Vec<String> = outboxes.iter().map(table).collect();
    format!(
        "insert into postrider.command (verb, argument)
         select 'replay', e.argument from ({}) e order by e.at returning id",
        tables.join(" union all ")
    )
}
