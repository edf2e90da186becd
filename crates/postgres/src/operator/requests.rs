//! Makes the decisions of `quarantine retry`, `discard` and `park`, and tracks their results.
//!
//! One statement selects the rows and passes them to `postrider.decide` in `sql/schema.sql`, which changes them and
//! notifies the relay. Without that function, the statement submits a request for the relay to execute. A large request is
//! split over several rows of `postrider.command` in the same transaction.

pub(crate) mod decision;

use postrider_relay::{Lsn, OperatorAction};
use serde::Deserialize;
use tokio_postgres::types::{PgLsn, Type};

use self::decision::Withdrawal;
use crate::connect::admin::Admin;
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::operator::filter::{Condition, Filter, pending};
use crate::operator::quarantine_view::{ParkedEvent, SCAN_TIMEOUT, document, event_json, query_quarantine};
use crate::preflight;
use crate::preflight::schema_level::SchemaLevel;
use crate::preflight::source_kind::Source;
use crate::sql::quote::quoted;
use crate::sql::state::RowState::{Delivered, Discarded, Parked, Released, Scheduled};
use crate::sql::state::{FINAL, States, UNDELIVERED};
use crate::sql::target::RelayTarget;
use crate::sql::text::{Sql, sql};

/// A committed request.
#[derive(Clone, Debug)]
pub struct SubmittedRequest {
    /// Its ids in `postrider.command`. Empty if no row matched.
    pub commands: Vec<i64>,
    /// Matching events in a state that the action applies to.
    pub events: u64,
    /// Other events of the same aggregates, which are affected as well.
    pub followers: u64,
    /// The aggregates that it names.
    pub aggregates: u64,
    verb: OperatorAction,
    slot: String,
    source: Source,
    /// The WAL position when the rows were selected. Later events are not part of the request.
    chosen_lsn: PgLsn,
    /// A WAL position after the request's commit.
    written_lsn: Lsn,
    /// Set if the rows were changed when the request committed.
    applied: Option<Withdrawal>,
}

impl SubmittedRequest {
    /// Fails if a request would depend on the relay to execute it, and no relay would receive it.
    #[doc(hidden)]
    pub async fn check_possible(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
        if decision::is_applied_at_commit(admin, target.slot()).await? {
            return Ok(());
        }
        check_relay_reads_requests(admin, target).await
    }

    /// Whether the rows were changed when the request committed.
    #[doc(hidden)]
    pub fn is_applied(&self) -> bool {
        self.applied.is_some()
    }
}

/// The relay's progress on a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestProgress {
    /// Events that a retry is sending. Other actions count released events as `untouched`.
    pub released: u64,
    /// Events that the request has not changed yet, or that the relay may still be sending although it has stopped them.
    pub untouched: u64,
    /// Whether the relay has nothing left to do for the request but to send events, so that untouched events will stay unchanged.
    pub passed: bool,
}

/// The number of a request's events that have the same result.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ResultCount {
    /// Their state.
    pub state: String,
    /// Whether this request caused that state.
    pub ours: bool,
    /// Why they are parked; None in another state.
    pub reason: Option<String>,
    /// The number of events.
    pub events: u64,
}

/// The result of a request for one event.
#[derive(Clone, Debug)]
pub struct EventResult {
    /// The event.
    pub event: ParkedEvent,
    /// Whether this request caused the event's state.
    pub ours: bool,
}

/// The CTE `asked`, which applies the action in `source` to the rows of `keys` and `chosen`.
const DECIDE: &str = "
asked as (
  select d.requests, d.changed is not null as is_applied
  from (select array_agg(c.commit_lsn) as lsns, array_agg(c.index) as indexes from chosen c where not c.whole) p, source s,
    postrider.decide($1, s.action, array(select k.key from keys k), p.lsns, p.indexes, s.end_lsn) d)";

/// Replaces [`DECIDE`] for a schema or a role without that function. It only submits the request.
const SUBMIT: &str = "
entries as (
  select 'aggregates' as list, encode(k.key, 'hex') as entry from keys k
  union all
  select 'positions', c.commit_lsn::text || '/' || c.index from chosen c where not c.whole),
parts as (select e.list, e.entry, (row_number() over (order by e.list, e.entry) - 1) / 1000 as part from entries e),
inserted as (
  insert into postrider.command (verb, argument)
  select (select s.action from source s), jsonb_build_object('slot', $1, 'before', (select s.end_lsn::text from source s),
    'aggregates', coalesce(jsonb_agg(p.entry) filter (where p.list = 'aggregates'), '[]'),
    'positions', coalesce(jsonb_agg(p.entry) filter (where p.list = 'positions'), '[]'))
  from parts p group by p.part order by p.part
  returning id),
asked as (select coalesce(array_agg(id order by id), '{}') as requests, false as is_applied from inserted)";

/// CTEs for the aggregates and positions that a request names. $1 is the slot, $2 the request's ids, and $3
/// its `chosen_lsn`.
const NAMED: &str = "
with asked as materialized (
  select c.argument, c.requested_at from postrider.command c where c.id = any($2)),
keys as materialized (
  select distinct decode(k, 'hex') as key
  from asked a, jsonb_array_elements_text(a.argument -> 'aggregates') k),
places as materialized (
  select distinct (split_part(p, '/', 1) || '/' || split_part(p, '/', 2))::pg_lsn as commit_lsn,
    split_part(p, '/', 3)::bigint as index
  from asked a, jsonb_array_elements_text(a.argument -> 'positions') p)";

/// The named rows that are undelivered. Lateral subqueries force index lookups even if the table has no
/// statistics yet.
static OPEN: Sql = sql! {"
  select q.* from keys k cross join lateral (
    select q.commit_lsn, q.index, q.state, q.reason, q.command_id from postrider.quarantine q
    where q.slot = $1 and q.aggregate_key = k.key and q.state in {UNDELIVERED}
      and q.scope = 'key' and q.commit_lsn <= $3
    offset 0) q
  union all
  select q.* from places p cross join lateral (
    select q.commit_lsn, q.index, q.state, q.reason, q.command_id from postrider.quarantine q
    where q.slot = $1 and q.commit_lsn = p.commit_lsn and q.index = p.index
      and q.state in ({Parked}, {Released}, {Scheduled})
    offset 0) q"};

/// The named rows that were delivered or discarded after the request was made, by any request.
static FINISHED: Sql = sql! {"
  select q.commit_lsn, q.index, q.state, q.reason, q.command_id from postrider.quarantine q
  where q.slot = $1 and q.state in {FINAL}
    and q.changed_at >= (select min(a.requested_at) from asked a)
    and (q.command_id = any($2)
      or ((q.commit_lsn, q.index) in (select p.commit_lsn, p.index from places p)) is true
      or q.scope = 'key' and q.commit_lsn <= $3 and (q.aggregate_key in (select k.key from keys k)) is true)"};

/// The states that an action applies to.
pub(crate) fn affected_states(verb: OperatorAction) -> States {
    match verb {
        OperatorAction::Retry => States(&[Parked]),
        OperatorAction::Discard => UNDELIVERED,
        OperatorAction::Park => States(&[Released]),
    }
}

/// Checks that a relay would receive requests: the slot is usable, and the publication includes
/// `postrider.command`. With polling, that table needs its trigger.
pub async fn check_relay_reads_requests(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    let (slot, publication) = (target.slot(), target.publication());
    if preflight::source_for(admin, Operation::Operate, slot).await? == Source::Polling
        && let Some(poller) = preflight::inspect(admin, target).await?.poller()
    {
        return Ok(poller.check_captures_requests()?);
    }
    let statement = "
        select case when s.slot_name is null then 'missing' when s.wal_status = 'lost' then 'lost' end,
          exists (select from pg_publication_tables t
                  where t.pubname = $2 and t.schemaname = 'postrider' and t.tablename = 'command')
        from (values ($1)) asked (slot) left join pg_replication_slots s on s.slot_name = asked.slot";
    let names = [slot, publication];
    let rows = admin.query("check the slot and publication", Operation::Operate, statement, &names).await?;
    let row = rows.first().ok_or_else(|| Error::Outage("check the slot: no result".to_owned()))?;
    let why = "the relay would not receive requests, so none was submitted";
    if let Some(state) = row.get::<_, Option<&str>>(0) {
        let reason = if state == "lost" { Reason::SlotLost } else { Reason::NoSlot };
        let what = format!("the slot {slot} is {state}");
        return Err(FatalProblem::new(reason, what, why).fix("postrider recover").into());
    }
    if !row.get::<_, bool>(1) {
        let name = quoted(publication);
        let what = format!("the publication {name} does not cover the table postrider.command");
        let fix = format!("alter publication {name} add table postrider.command");
        return Err(FatalProblem::new(Reason::PublicationWithoutTable, what, why).fix(fix).into());
    }
    Ok(())
}

/// Applies an action to the matching rows, or asks a relay before release 0.4 to do so. A retry also sends the
/// scheduled events that the filter names by id or position.
pub async fn submit(
    admin: &Admin,
    slot: &str,
    verb: OperatorAction,
    filter: &Filter,
) -> Result<SubmittedRequest, Error> {
    let names_events = !filter.ids.is_empty() || !filter.positions.is_empty();
    let mut rows = format!("q.state in {}", affected_states(verb));
    if verb == OperatorAction::Retry
        && names_events
        && SchemaLevel::read(admin).await? >= SchemaLevel::SCHEDULING
    {
        rows = format!("{rows} or {}", pending());
    }
    submit_rows(admin, slot, verb, filter, &rows).await
}

/// Submits a request for the matching rows that also meet the SQL condition `rows`.
pub(super) async fn submit_rows(
    admin: &Admin,
    slot: &str,
    verb: OperatorAction,
    filter: &Filter,
    rows: &str,
) -> Result<SubmittedRequest, Error> {
    let source = preflight::source_for(admin, Operation::Operate, slot).await?;
    let mut condition = Condition::of(slot, filter);
    let states = affected_states(verb);
    condition.require(rows);
    let whole = match verb {
        OperatorAction::Retry | OperatorAction::Park => true,
        // Discard only the matching rows, never the rest of their aggregates.
        OperatorAction::Discard => filter.is_by_aggregate(),
    };
    let action = condition.add(verb.as_str(), Type::TEXT);
    let whole = condition.add(whole, Type::BOOL);
    let asked = if decision::may_decide(admin).await? { DECIDE } else { SUBMIT };
    let statement = format!(
        "
with source as materialized (select {} as end_lsn, {action} as action),
chosen as materialized (
  select q.commit_lsn, q.index, {whole} and q.scope = 'key' and q.aggregate_key is not null as whole,
q.aggregate_key as key
  from postrider.quarantine q where {}),
keys as materialized (select distinct c.key from chosen c where c.whole),{asked}
select a.requests, a.is_applied, now() as at,
  (select count(*) from chosen) as events, (select count(*) from keys) as aggregates,
  (select coalesce(sum(q.parked), 0)::bigint from keys k cross join lateral (
 select count(*) as parked from postrider.quarantine q
 where q.slot = $1 and q.aggregate_key = k.key and q.state in {states} and q.scope = 'key') q)
- (select count(*) from chosen c where c.whole) as followers,
  (select s.end_lsn from source s)
from asked a",
        source.end_sql(slot),
        condition.text()
    );
    let rows = query_quarantine(admin, "submit the request", &statement, &condition).await?;
    let row = rows.first().ok_or_else(|| Error::Outage("submit the request: no result".to_owned()))?;
    let number = |column: &str| row.get::<_, i64>(column).cast_unsigned();
    // This needs a second statement, because the position must be after the commit.
    let written_lsn = preflight::end_of(admin, source, slot).await?;
    Ok(SubmittedRequest {
        commands: row.get("requests"),
        events: number("events"),
        aggregates: number("aggregates"),
        followers: number("followers"),
        verb,
        slot: slot.to_owned(),
        source,
        chosen_lsn: row.get("end_lsn"),
        written_lsn,
        applied: row.get::<_, bool>("is_applied").then(|| Withdrawal { at: row.get("at") }),
    })
}

/// Reads the relay's progress, scanning only undelivered rows.
pub async fn request_progress(admin: &Admin, request: &SubmittedRequest) -> Result<RequestProgress, Error> {
    let (sent, untouched) = match request.verb {
        OperatorAction::Retry => (
            format!("u.state = {Released}"),
            format!("u.state in ({Parked}, {Scheduled}) and (u.command_id = any($2)) is not true"),
        ),
        OperatorAction::Discard => ("false".to_owned(), "true".to_owned()),
        OperatorAction::Park => ("false".to_owned(), format!("u.state = {Released}")),
    };
    let statement = format!(
        "{NAMED},
         undelivered as ({OPEN})
         select count(*) filter (where {sent}), count(*) filter (where {untouched}),
           {}::text
         from undelivered u",
        request.source.confirmed_sql(&request.slot)
    );
    let rows = query_request(admin, "follow the request", request, &statement).await?;
    let row = rows.first().ok_or_else(|| Error::Outage("follow the request: no answer".to_owned()))?;
    let confirmed: Option<&str> = row.get(2);
    let confirmed: Option<Lsn> = confirmed.and_then(|lsn| lsn.parse().ok());
    let number = |column| row.get::<_, i64>(column).cast_unsigned();
    let passed = confirmed.is_some_and(|lsn| lsn >= request.written_lsn);
    let Some(withdrawal) = request.applied else {
        return Ok(RequestProgress { released: number(0), untouched: number(1), passed });
    };
    let passed = passed || !withdrawal.is_unsettled(admin).await?;
    Ok(RequestProgress { released: number(0), untouched: if passed { 0 } else { request.events }, passed })
}

/// Counts the request's events by result.
pub async fn result_counts(admin: &Admin, request: &SubmittedRequest) -> Result<Vec<ResultCount>, Error> {
    let statement = format!(
        "{NAMED}
         select json_build_object('state', e.state, 'ours', e.ours, 'reason', e.reason,
           'events', count(*))::text
         from (select q.state, (q.command_id = any($2)) is true as ours,
                 case when q.state = {Parked} then q.reason end as reason
               from ({OPEN} union all {FINISHED}) q) e
         group by e.state, e.ours, e.reason order by e.state, e.ours, e.reason"
    );
    let rows = query_request(admin, "count the request's results", request, &statement).await?;
    rows.iter().map(|row| document(row, 0)).collect()
}

/// Returns the results of up to `rows` events, starting with those that did not reach the requested
/// state.
pub async fn event_results(
    admin: &Admin,
    request: &SubmittedRequest,
    rows: u32,
) -> Result<Vec<EventResult>, Error> {
    let wanted = match request.verb {
        OperatorAction::Retry => Delivered,
        OperatorAction::Discard => Discarded,
        OperatorAction::Park => Parked,
    };
    let statement = format!(
        "{NAMED},
         first as materialized (
           select q.* from ({OPEN} union all {FINISHED}) q
           order by q.state = {wanted}, q.commit_lsn, q.index limit {rows})
         select {}, (s.command_id = any($2)) is true
         from first s join postrider.quarantine q
           on q.slot = $1 and (q.commit_lsn, q.index) = (s.commit_lsn, s.index)
         order by s.state = {wanted}, s.commit_lsn, s.index",
        event_json(Some(256))
    );
    let rows = query_request(admin, "read the request's results", request, &statement).await?;
    rows.iter().map(|row| Ok(EventResult { event: document(row, 0)?, ours: row.get(1) })).collect()
}

async fn query_request(
    admin: &Admin,
    what: &str,
    request: &SubmittedRequest,
    statement: &str,
) -> Result<Vec<tokio_postgres::Row>, Error> {
    let parameters: [Parameter<'_>; 3] = [
        (&request.slot, Type::TEXT),
        (&request.commands, Type::INT8_ARRAY),
        (&request.chosen_lsn, Type::PG_LSN),
    ];
    admin.query_within(what, Operation::Operate, SCAN_TIMEOUT, statement, &parameters).await
}
