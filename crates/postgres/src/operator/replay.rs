//! `postrider replay`: sends events from the outbox table again.
//!
//! Each row is embedded in a request in `postrider.command`. The relay receives it through the slot, in order
//! with other events, and needs no access to the outbox. The request is deleted in the same transaction, so
//! the copy of the payload exists only in the WAL or in `postrider.captured`.

pub(crate) mod control;
pub(crate) mod location;
pub(crate) mod plan;

use postrider_relay::{AggregateKey, Columns, Lsn, Role, RowFilter};
use tokio_postgres::types::Type;

use self::location::{RowLocation, from_locations, query_locations};
use self::plan::ReplayPlan;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::operator::events::{EventFilter, searchable_outboxes};
use crate::operator::quarantine_view::SCAN_TIMEOUT;
use crate::preflight;
use crate::preflight::schema_level::SchemaLevel;
use crate::quarantine::CANCELLED;
use crate::source::backfill::outbox_table::Outbox;
use crate::sql::quote::{comma_list, literal, quoted};
use crate::sql::state::RowState::Scheduled;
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

/// Where a replay sends its events.
#[derive(Clone, Copy, Debug)]
pub enum ReplayTo<'a> {
    /// Each event takes its own route.
    OwnRoute,
    /// Another exchange.
    Exchange(&'a str),
    /// One queue.
    Queue(&'a str),
}

/// Finds the matching rows that are currently in the outbox tables.
pub(crate) async fn plan_replay(
    admin: &Admin,
    target: &RelayTarget,
    columns: &Columns,
    replay: &Replay,
) -> Result<ReplayPlan, Error> {
    let Replay { ids, aggregates, since, until } = replay.clone();
    plan_replay_of(admin, target, columns, &EventFilter { ids, aggregates, types: Vec::new(), since, until })
        .await
}

/// Like [`plan_replay()`], with all criteria.
pub async fn plan_replay_of(
    admin: &Admin,
    target: &RelayTarget,
    columns: &Columns,
    filter: &EventFilter,
) -> Result<ReplayPlan, Error> {
    let outboxes = searchable_outboxes(admin, target, columns, filter).await?;
    if let Some(outbox) = outboxes.iter().find(|outbox| outbox.part(Role::Id).is_none()) {
        let what = format!("the table {} has no column for outbox.id", outbox.name);
        let why = "its message ids are derived from WAL positions, which the table does not store, \
            so consumers would treat replayed events as new ones";
        return Err(FatalProblem::new(Reason::MissingColumn, what, why).into());
    }
    ReplayPlan::read(admin, outboxes, |outbox| filter.condition(outbox, columns)).await
}

/// Removes the rows that `filter` rejects from the plan, and returns their number.
pub(crate) async fn filter_replay(
    admin: &Admin,
    plan: &mut ReplayPlan,
    filter: &RowFilter,
) -> Result<usize, Error> {
    plan.apply_filter(admin, filter, &mut |_| {}).await
}

/// Adds the SELECT grants for the outbox tables to a privilege error.
pub(crate) fn with_select_grants(admin: &Admin, error: Error, outboxes: &[Outbox]) -> Error {
    let names: Vec<&str> = outboxes
        .iter()
        .flat_map(|outbox| [outbox.name.schema.as_str(), outbox.name.table.as_str()])
        .collect();
    error.if_denied_on(&names, |problem| {
        let role = quoted(&admin.0.server.user);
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
pub(crate) async fn replay(
    admin: &Admin,
    target: &RelayTarget,
    plan: &ReplayPlan,
    exchange: Option<&str>,
    on_progress: &mut (dyn FnMut(u64) + Send),
) -> Result<(u64, Lsn), Error> {
    let to = exchange.map_or(ReplayTo::OwnRoute, ReplayTo::Exchange);
    let mut submitted = 0;
    for number in 0..plan.pages() {
        submitted += submit_replay_rows(admin, target, plan, &plan.page(number).await?, to, None).await?;
        on_progress(submitted);
    }
    Ok((submitted, preflight::source_end(admin, target.slot()).await?))
}

/// Submits some rows of the plan in one transaction, and returns the number that still existed. `id` comes from
/// [`start_replay()`].
pub async fn submit_replay_rows(
    admin: &Admin,
    target: &RelayTarget,
    plan: &ReplayPlan,
    rows: &[RowLocation],
    to: ReplayTo<'_>,
    id: Option<i64>,
) -> Result<u64, Error> {
    let what = "submit the replay requests";
    let statement = insert(target, plan, to, id);
    admin.begin(what).await?;
    let inserted = query_locations(admin, what, &statement, rows).await?;
    let ids: Vec<i64> = inserted.iter().map(|row| row.get("id")).collect();
    let delete = include_str!("replay/delete_requests.sql");
    admin.query_within(what, Operation::Operate, SCAN_TIMEOUT, delete, &[(&ids, Type::INT8_ARRAY)]).await?;
    admin.with_timeout(what, Operation::Operate, SCAN_TIMEOUT, admin.0.client.end("commit")).await?;
    Ok(ids.len() as u64)
}

/// Counts the replayed events that were quarantined at or after this position.
pub(crate) async fn replays_parked(admin: &Admin, target: &RelayTarget, since: Lsn) -> Result<u64, Error> {
    Ok(parked_replay_rows(admin, target, since, None).await?.iter().map(|(_, events)| events).sum())
}

/// Like [`replays_parked()`], but for each reason, and only for one replay if its id is known.
pub async fn parked_replay_rows(
    admin: &Admin,
    target: &RelayTarget,
    since: Lsn,
    id: Option<i64>,
) -> Result<Vec<(String, u64)>, Error> {
    let (what, slot, since) = ("count quarantined replays", target.slot(), since.to_string());
    let rows = if let Some(id) = id {
        let statement = include_str!("replay/count_parked.sql");
        admin.query(what, Operation::Operate, statement, &[slot, &since, &id.to_string()]).await?
    } else {
        let statement = include_str!("compat/count_parked_replays.sql");
        admin.query(what, Operation::Operate, statement, &[slot, &since]).await?
    };
    Ok(rows.iter().map(|row| (row.get("reason"), row.get::<_, i64>("events").cast_unsigned())).collect())
}

/// Builds the INSERT of the requests, for [`query_locations`].
fn insert(target: &RelayTarget, plan: &ReplayPlan, to: ReplayTo<'_>, id: Option<i64>) -> String {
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
               {destination}, 'fired', {}, 'columns', (
                 select jsonb_agg(jsonb_build_array(c.name, c.type, c.cell) order by c.at)
                 from unnest(array[{}]::text[], array[{}]::bigint[], {}) with ordinality c(name, type, cell, at)))
               as argument
             {}",
            literal(target.slot()),
            literal(schema),
            literal(table),
            has_fired(target, outbox).filter(|_| plan.schema >= SchemaLevel::SCHEDULING).as_deref().unwrap_or("false"),
            comma_list(outbox.columns.iter().map(|column| literal(&column.name))),
            outbox.type_ids(),
            outbox.cells(),
            from_locations(outbox)
        )
    };
    let tables: Vec<String> = plan.outboxes.iter().map(table).collect();
    format!(
        "insert into postrider.command (verb, argument)
         select 'replay', e.argument from ({}) e order by e.at returning id",
        tables.join(" union all ")
    )
}

/// An SQL condition that holds if the row `o` is due and no cancellation applies to it. Returns `None` if the table has
/// no due time.
///
/// The relay sends such a copy like any other. It stores the remaining ones as scheduled rows, and checks them when they
/// are due. The row `q` here stands for the stored copy, or for the original if that is still pending, because any
/// cancellation stops a pending event.
fn has_fired(target: &RelayTarget, outbox: &Outbox) -> Option<String> {
    let (due, id, slot) = (outbox.due_time()?, outbox.id_text()?, literal(target.slot()));
    let written = if outbox.inserted_us().is_some() { outbox.written_time() } else { "null".to_owned() };
    Some(format!(
        "case when {due} <= now() then (
           select not {CANCELLED} from (
             select {id} as outbox_id, {slot}::text as slot, coalesce({written}, now()) as committed_at, {due} as due_at,
               case when not exists (
                 select from (select * from postrider.quarantine where outbox_id = {id} offset 0) p
                 where p.slot = {slot} and p.state = {Scheduled} and p.replay_id is null) then 0 end as replay_id
             offset 0) q)
         else false end"
    ))
}
