//! `postrider replay`: sends events from the outbox table again.
//!
//! Each row is embedded in a request in `postrider.command`. The relay receives it through the slot, in order
//! with other events, and needs no access to the outbox. The request is deleted in the same transaction, so
//! the copy of the payload exists only in the WAL or in `postrider.captured`.

mod control;

use std::collections::HashSet;
use std::ops::Range;

use postrider_relay::{AggregateKey, Columns, Lsn, Role, RowFilter};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::connect::admin::Admin;
use crate::connect::client::Parameter;
use crate::connect::sqlstate::{self, Operation};
use crate::error::{Error, FatalProblem, Reason};
use crate::operator::events::EventFilter;
use crate::operator::quarantine_view::SCAN_TIMEOUT;
use crate::source::backfill::order;
use crate::source::backfill::outbox_table::Outbox;
use crate::sql::quote::{comma_list, literal, quoted};
use crate::sql::state::RowState::Parked;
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

/// Identifies one version of an outbox row.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct RowLocation {
    table: u32,
    /// The partition that stores the row, or the table itself.
    relation: u32,
    ctid: String,
    xmin: String,
}

impl RowLocation {
    /// Reads the first four columns of a query result.
    fn read(row: &Row) -> RowLocation {
        RowLocation { table: row.get(0), relation: row.get(1), ctid: row.get(2), xmin: row.get(3) }
    }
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
        let statement = format!(
            "select e.outbox, e.relation, e.place::text, e.xid::text, e.approximate from ({}) e order by e.number",
            order::in_order(&outboxes, |outbox| filter.condition(outbox, columns))
        );
        self.create_helper_functions("look for the events", &statement).await?;
        let found =
            self.query_within("look for the events", Operation::Operate, SCAN_TIMEOUT, &statement, &[]).await;
        let found = found.map_err(|error| self.with_select_grants(error, &outboxes))?;
        let is_order_approximate = found.iter().any(|row| row.get(4));
        Ok(ReplayPlan { outboxes, rows: found.iter().map(RowLocation::read).collect(), is_order_approximate })
    }

    /// Removes the rows that `filter` rejects from the plan, and returns their number.
    pub async fn filter_replay(&self, plan: &mut ReplayPlan, filter: &RowFilter) -> Result<usize, Error> {
        let what = "apply outbox.only";
        let mut rejected = HashSet::new();
        for mut outbox in plan.outboxes.iter().cloned() {
            outbox.columns.retain(|column| filter.reads(&column.name));
            let columns: Vec<_> =
                outbox.columns.iter().map(|column| (&*column.name, column.type_id)).collect();
            let statement = format!(
                "select e.outbox, e.relation, e.place::text, e.xid::text, {} {}",
                outbox.bytes(self.0.encoding),
                from_locations(&outbox)
            );
            self.create_helper_functions(what, &statement).await?;
            for batch in plan.rows.chunks(BATCH) {
                for row in self.query_locations(what, &statement, batch).await? {
                    if !filter.matches(&columns, &row.get::<_, Vec<_>>(4)) {
                        rejected.insert(RowLocation::read(&row));
                    }
                }
            }
        }
        plan.rows.retain(|row| !rejected.contains(row));
        Ok(rejected.len())
    }

    /// Runs a statement that contains [`from_locations`] for the given rows.
    async fn query_locations(
        &self,
        what: &str,
        statement: &str,
        rows: &[RowLocation],
    ) -> Result<Vec<Row>, Error> {
        let (tables, relations, ctids, xmins): (Vec<_>, Vec<_>, Vec<_>, Vec<_>) =
            rows.iter().map(|row| (row.table, row.relation, &row.ctid, &row.xmin)).collect();
        let parameters: [Parameter<'_>; 4] = [
            (&tables, Type::OID_ARRAY),
            (&relations, Type::OID_ARRAY),
            (&ctids, Type::TEXT_ARRAY),
            (&xmins, Type::TEXT_ARRAY),
        ];
        self.query_within(what, Operation::Operate, SCAN_TIMEOUT, statement, &parameters).await
    }

    /// Adds the SELECT grants for the outbox tables to a privilege error.
    pub(crate) fn with_select_grants(&self, error: Error, outboxes: &[Outbox]) -> Error {
        error.if_denied(|problem| {
            if !sqlstate::is_row_security_error(&problem.what) {
                let role = quoted(&self.0.server.user);
                problem.why = format!("role {role} may not read the outbox");
                let grant = |outbox: &Outbox| format!("grant select on {} to {role}", outbox.name);
                problem.cure = outboxes.iter().map(grant).collect();
            }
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
        let inserted = self.query_locations(what, &statement, &plan.rows[rows]).await?;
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
            for row in self.query_locations("measure the events", &statement, rows).await? {
                sizes[row.get::<_, u32>(0) as usize - 1] = row.get::<_, u32>(1) as usize;
            }
        }
        Ok(sizes)
    }

    /// Counts the replayed events that were quarantined at or after this position.
    pub async fn replays_parked(&self, target: &RelayTarget, since: Lsn) -> Result<u64, Error> {
        let statement = format!(
            "select count(*)::text from postrider.quarantine q
                         where q.slot = $1 and q.commit_lsn >= $2::text::pg_lsn and q.state = {Parked}
                           and q.headers::text like '%\"postrider_replay\"%'"
        );
        let parameters = [target.slot(), &since.to_string()];
        let rows =
            self.query("count quarantined replays", Operation::Operate, &statement, &parameters).await?;
        Ok(rows.first().and_then(|row| row.get::<_, &str>(0).parse().ok()).unwrap_or_default())
    }
}

/// Builds the FROM and WHERE clauses that join locations (`e`) to the rows of one table (`o`).
fn from_locations(outbox: &Outbox) -> String {
    format!(
        "from unnest($1, $2, $3::tid[], $4::xid[]) with ordinality e(outbox, relation, place, xid, at)
         join {} o on o.ctid = e.place and o.tableoid = e.relation and o.xmin = e.xid
         where e.outbox = {}",
        outbox.from(),
        outbox.oid
    )
}

/// Builds the INSERT of the requests, for [`Admin::query_locations`].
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
