//! Makes the decisions of `quarantine retry`, `discard` and `park`, and tracks their results.
//!
//! `requests/select.sql` selects the rows. `postrider.decide` in `sql/schema.sql` then changes them and notifies the relay,
//! with one or more rows of `postrider.command`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use postrider_postgres::connect::client::Parameter;
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::quarantine::spellings::{aggregate_hashes, id_spellings};
use postrider_postgres::quarantine::view::{SCAN_TIMEOUT, events_at, scheduled_positions};
use postrider_postgres::sql::decisions_seen::DecisionsSeen;
use postrider_postgres::sql::position;
use postrider_postgres::sql::quote::quoted;
use postrider_postgres::sql::state::RowState::{Delivered, Discarded, Parked, Released};
use postrider_postgres::{
    Admin, Error, FatalProblem, Filter, ParkedEvent, Reason, RelayTarget, Source, preflight,
};
use postrider_relay::{Lsn, OperatorAction, Position, Reason as Failure};
use serde::Deserialize;
use tokio_postgres::Row;
use tokio_postgres::types::{PgLsn, Type};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long [`apply`] waits for a starting relay, which records its session with its first task.
const SESSION_START: Duration = Duration::from_secs(10);

const DECIDE: &str = "select requests, changed is not null as is_applied, now() as at from postrider.decide($1, $2, $3, $4, $5, $6)";

/// A committed request.
#[derive(Clone, Debug)]
pub(crate) struct SubmittedRequest {
    /// Its ids in `postrider.command`. Empty if no row matched.
    pub(crate) commands: Vec<i64>,
    /// Matching events in a state that the action applies to.
    pub(crate) events: u64,
    /// Other events of the same aggregates, which are affected as well.
    pub(crate) followers: u64,
    /// The aggregates that it names.
    pub(crate) aggregates: u64,
    verb: OperatorAction,
    slot: String,
    /// The end of the source when the rows were selected. Later events are not part of the request.
    chosen_lsn: PgLsn,
    /// The snapshot in which the aggregates were selected.
    pub(crate) snapshot: Option<String>,
    withdrawal: Withdrawal,
}

/// The relay's progress on a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestProgress {
    /// The events that a retry is still sending.
    pub(crate) released: u64,
    /// Whether the relay can no longer be sending an event that the request has stopped.
    pub(crate) is_settled: bool,
}

/// The number of a request's events that have the same result.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct ResultCount {
    /// Their state.
    pub(crate) state: String,
    /// Why they are parked; None in another state.
    pub(crate) reason: Option<String>,
    /// The number of events.
    pub(crate) events: u64,
}

/// The rows that a decision names.
#[derive(Default)]
struct Selection {
    aggregates: Vec<Vec<u8>>,
    commit_lsns: Vec<PgLsn>,
    indexes: Vec<i64>,
    /// See [`SubmittedRequest`].
    snapshot: Option<String>,
    events: u64,
    followers: u64,
}

impl Selection {
    async fn of_quarantined(
        admin: &Admin,
        slot: &str,
        verb: OperatorAction,
        filter: &Filter,
    ) -> Result<Self, Error> {
        fn unless_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
            Some(list).filter(|list| !list.is_empty())
        }
        // A discard applies only to the matching rows, never to the rest of their aggregates.
        let is_whole = verb != OperatorAction::Discard || filter.is_by_aggregate();
        let (commit_lsns, indexes) = position::of_all(&filter.positions);
        let parameters: [Parameter<'_>; 9] = [
            (&slot, Type::TEXT),
            (&verb.as_str(), Type::TEXT),
            (&unless_empty(id_spellings(&filter.ids)), Type::TEXT_ARRAY),
            (&unless_empty(aggregate_hashes(&filter.aggregates)), Type::BYTEA_ARRAY),
            (&unless_empty(filter.reasons.iter().copied().map(Failure::as_str).collect()), Type::TEXT_ARRAY),
            (&unless_empty(commit_lsns), Type::PG_LSN_ARRAY),
            (&indexes, Type::INT8_ARRAY),
            (&filter.older_than.map(|age| age.as_secs_f64()), Type::FLOAT8),
            (&is_whole, Type::BOOL),
        ];
        let row =
            &query(admin, "select the events", include_str!("requests/select.sql"), &parameters).await?[0];
        Ok(Self {
            aggregates: row.get("aggregates"),
            commit_lsns: row.get("commit_lsns"),
            indexes: row.get("indexes"),
            snapshot: row.get("snapshot"),
            events: row.get::<_, i64>("events").cast_unsigned(),
            followers: row.get::<_, i64>("followers").cast_unsigned(),
        })
    }

    async fn add_scheduled(&mut self, admin: &Admin, slot: &str, filter: &Filter) -> Result<(), Error> {
        let (commit_lsns, indexes) =
            position::of_all(&scheduled_positions(admin, slot, filter, u64::MAX).await?);
        self.events += indexes.len() as u64;
        self.commit_lsns.extend(commit_lsns);
        self.indexes.extend(indexes);
        Ok(())
    }

    async fn decide(
        self,
        admin: &Admin,
        slot: &str,
        verb: OperatorAction,
    ) -> Result<SubmittedRequest, Error> {
        let source = preflight::source_for(admin, Operation::Operate, slot).await?;
        let chosen_lsn = PgLsn::from(preflight::end_of(admin, source, slot).await?.0);
        let parameters: [Parameter<'_>; 6] = [
            (&slot, Type::TEXT),
            (&verb.as_str(), Type::TEXT),
            (&self.aggregates, Type::BYTEA_ARRAY),
            (&self.commit_lsns, Type::PG_LSN_ARRAY),
            (&self.indexes, Type::INT8_ARRAY),
            (&chosen_lsn, Type::PG_LSN),
        ];
        let row = apply(admin, &parameters).await?;
        Ok(SubmittedRequest {
            commands: row.get("requests"),
            events: self.events,
            followers: self.followers,
            aggregates: self.aggregates.len() as u64,
            verb,
            slot: slot.to_owned(),
            chosen_lsn,
            snapshot: self.snapshot,
            withdrawal: Withdrawal { at: row.get("at") },
        })
    }
}

/// Runs [`DECIDE`], and commits only if that has changed the rows. In schema version 14, it does not while a relay is starting.
async fn apply(admin: &Admin, parameters: &[Parameter<'_>]) -> Result<Row, Error> {
    let (what, deadline) = ("submit the request", Instant::now() + SESSION_START);
    while Instant::now() < deadline {
        admin.begin(what).await?;
        let result = query(admin, what, DECIDE, parameters).await;
        let applied = result.map(|mut rows| rows.pop().filter(|row| row.get("is_applied")));
        let ended = admin.end(what, if matches!(applied, Ok(Some(_))) { "commit" } else { "rollback" }).await;
        if let Some(row) = applied.and_then(|row| ended.map(|()| row))? {
            return Ok(row);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let what = "the slot or the lease is held by a session that has not opened the quarantine";
    let why = "nothing was changed; repeat the command once the relay has started, or after the fix has upgraded the schema";
    Err(FatalProblem::new(Reason::NoSchema, what, why).fix("postrider init").into())
}

/// Applies an action to the matching rows. A retry also sends the scheduled events that the filter names by id or position.
pub(crate) async fn submit(
    admin: &Admin,
    slot: &str,
    verb: OperatorAction,
    filter: &Filter,
) -> Result<SubmittedRequest, Error> {
    let mut selection = Selection::of_quarantined(admin, slot, verb, filter).await?;
    let names_events = !filter.ids.is_empty() || !filter.positions.is_empty();
    if verb == OperatorAction::Retry && names_events {
        selection.add_scheduled(admin, slot, filter).await?;
    }
    selection.decide(admin, slot, verb).await
}

/// Releases the matching scheduled events, so that the relay sends them at once.
pub(crate) async fn send_scheduled(
    admin: &Admin,
    slot: &str,
    filter: &Filter,
) -> Result<SubmittedRequest, Error> {
    let mut selection = Selection::default();
    selection.add_scheduled(admin, slot, filter).await?;
    selection.decide(admin, slot, OperatorAction::Retry).await
}

/// Reads the relay's progress, scanning only undelivered rows.
pub(crate) async fn request_progress(
    admin: &Admin,
    request: &SubmittedRequest,
) -> Result<RequestProgress, Error> {
    let is_settled = request.withdrawal.senders(admin).await?.is_empty();
    let mut released = 0;
    if request.verb == OperatorAction::Retry {
        let groups = results(admin, request, false, 0).await?;
        released =
            groups.iter().filter(|(it, _)| it.state == Released.as_str()).map(|(it, _)| it.events).sum();
    }
    Ok(RequestProgress { released, is_settled })
}

/// Counts the request's events by result.
pub(crate) async fn result_counts(
    admin: &Admin,
    request: &SubmittedRequest,
) -> Result<Vec<ResultCount>, Error> {
    Ok(results(admin, request, true, 0).await?.into_iter().map(|(group, _)| group).collect())
}

/// Returns the results of up to `rows` events, starting with those that did not reach the requested
/// state.
pub(crate) async fn event_results(
    admin: &Admin,
    request: &SubmittedRequest,
    rows: u32,
) -> Result<Vec<ParkedEvent>, Error> {
    let wanted = match request.verb {
        OperatorAction::Retry => Delivered,
        OperatorAction::Discard => Discarded,
        OperatorAction::Park => Parked,
    };
    let mut first = Vec::new();
    for (group, positions) in results(admin, request, true, rows).await? {
        first.extend(positions.into_iter().map(|at| (group.state == wanted.as_str(), at)));
    }
    first.sort_unstable();
    first.truncate(rows as usize);
    let positions: Vec<_> = first.iter().map(|(_, at)| *at).collect();
    let events = events_at(admin, &request.slot, &positions, 256).await?;
    let mut events: BTreeMap<_, _> = events.into_iter().map(|event| (event.position, event)).collect();
    Ok(first.into_iter().filter_map(|(_, at)| events.remove(&at)).collect())
}

/// Groups the request's rows by result. Each group comes with the positions of its first `listed` rows.
async fn results(
    admin: &Admin,
    request: &SubmittedRequest,
    with_finished: bool,
    listed: u32,
) -> Result<Vec<(ResultCount, Vec<Position>)>, Error> {
    let parameters: [Parameter<'_>; 6] = [
        (&request.slot, Type::TEXT),
        (&request.commands, Type::INT8_ARRAY),
        (&request.chosen_lsn, Type::PG_LSN),
        (&with_finished, Type::BOOL),
        (&i32::try_from(listed).unwrap_or(i32::MAX), Type::INT4),
        (&request.snapshot, Type::TEXT),
    ];
    let group = |row: &Row| {
        let events = row.get::<_, i64>("events").cast_unsigned();
        let group = ResultCount { state: row.get("state"), reason: row.get("reason"), events };
        let commit_lsns = row.get::<_, Option<Vec<PgLsn>>>("commit_lsns").unwrap_or_default();
        let indexes = row.get::<_, Option<Vec<i64>>>("indexes").unwrap_or_default();
        let position = |(lsn, index): (PgLsn, i64)| {
            Some(Position { commit_lsn: Lsn(lsn.into()), index: index.try_into().ok()? })
        };
        (group, commit_lsns.into_iter().zip(indexes).filter_map(position).collect())
    };
    let rows = query(admin, "follow the request", include_str!("requests/results.sql"), &parameters).await?;
    Ok(rows.iter().map(group).collect())
}

/// A committed decision to stop events. One that a relay has already loaded may still be delivered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Withdrawal {
    /// The start of the decision's transaction, which identifies its requests.
    pub(crate) at: SystemTime,
}

impl Withdrawal {
    /// Waits until no relay can be sending one of the events. Returns the relays that still can after `limit`.
    pub(crate) async fn wait(self, admin: &Admin, limit: Duration) -> Result<Vec<String>, Error> {
        let deadline = Instant::now() + limit;
        loop {
            let senders = self.senders(admin).await?;
            if senders.is_empty() || Instant::now() >= deadline {
                return Ok(senders);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The relays that have yet to report the result.
    async fn senders(self, admin: &Admin) -> Result<Vec<String>, Error> {
        let statement = include_str!("requests/senders.sql");
        let rows = query(admin, "follow the decision", statement, &[(&self.at, Type::TIMESTAMPTZ)]).await?;
        let is_settled = |row: &Row| {
            DecisionsSeen::parse(row.get("seen")).is_some_and(|seen| seen.is_settled(row.get("id")))
        };
        let mut slots: Vec<String> =
            rows.iter().filter(|row| !is_settled(row)).map(|row| row.get("slot")).collect();
        slots.dedup();
        Ok(slots)
    }
}

async fn query(
    admin: &Admin,
    what: &str,
    statement: &str,
    parameters: &[Parameter<'_>],
) -> Result<Vec<Row>, Error> {
    admin.query_within(what, Operation::Operate, SCAN_TIMEOUT, statement, parameters).await
}

/// Checks that a relay would receive requests: the slot is usable, and the publication includes
/// `postrider.command`. With polling, that table needs its trigger.
pub(crate) async fn check_relay_reads_requests(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    let (slot, publication) = (target.slot(), target.publication());
    if preflight::source_for(admin, Operation::Operate, slot).await? == Source::Polling
        && let Some(poller) = preflight::inspect(admin, target).await?.poller()
    {
        return Ok(poller.check_captures_requests()?);
    }
    let statement = "
        select case when s.slot_name is null then 'missing' when s.wal_status = 'lost' then 'lost' end as problem,
          exists (select from pg_publication_tables t
                  where t.pubname = $2 and t.schemaname = 'postrider' and t.tablename = 'command') as is_published
        from (values ($1)) asked (slot) left join pg_replication_slots s on s.slot_name = asked.slot";
    let names = [slot, publication];
    let rows = admin.query("check the slot and publication", Operation::Operate, statement, &names).await?;
    let row = rows.first().ok_or_else(|| Error::Outage("check the slot: no result".into()))?;
    let why = "the relay would not receive requests, so none was submitted";
    if let Some(state) = row.get::<_, Option<&str>>("problem") {
        let reason = if state == "lost" { Reason::SlotLost } else { Reason::NoSlot };
        let what = format!("the slot {slot} is {state}");
        return Err(FatalProblem::new(reason, what, why).fix("postrider recover").into());
    }
    if !row.get::<_, bool>("is_published") {
        let name = quoted(publication);
        let what = format!("the publication {name} does not cover the table postrider.command");
        let fix = format!("alter publication {name} add table postrider.command");
        return Err(FatalProblem::new(Reason::PublicationWithoutTable, what, why).fix(fix).into());
    }
    Ok(())
}
