//! Makes the decisions of `quarantine retry`, `discard` and `park`, and tracks their results.
//!
//! `requests/select.sql` selects the rows. `postrider.decide` in `sql/schema.sql` then changes them and notifies the relay,
//! with one or more rows of `postrider.command`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use postrider_relay::{Lsn, OperatorAction, Position, Reason as Failure};
use serde::Deserialize;
use tokio_postgres::Row;
use tokio_postgres::types::{PgLsn, Type};

use super::compat::{self, Backlogs, Unapplied};
use super::filter::Filter;
use super::quarantine_view::{ParkedEvent, SCAN_TIMEOUT, events_at, scheduled_positions};
use super::spellings::{aggregate_hashes, id_spellings};
use crate::connect::admin::Admin;
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight;
use crate::preflight::schema_level::SchemaLevel;
use crate::preflight::source_kind::Source;
use crate::sql::decisions_seen::DecisionsSeen;
use crate::sql::position;
use crate::sql::quote::quoted;
use crate::sql::state::RowState::{Delivered, Discarded, Parked, Released};
use crate::sql::target::RelayTarget;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

const DECIDE: &str = "select requests, changed is not null as is_applied, now() as at from postrider.decide($1, $2, $3, $4, $5, $6)";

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
    /// The end of the source when the rows were selected. Later events are not part of the request.
    chosen_lsn: PgLsn,
    /// The snapshot in which the aggregates were selected.
    pub(super) snapshot: Option<String>,
    effect: Effect,
}

#[derive(Clone, Copy, Debug)]
enum Effect {
    /// The rows were changed when the request committed.
    Applied(Withdrawal),
    Unapplied(Unapplied),
}

impl SubmittedRequest {
    /// Fails if a request would depend on the relay to execute it, and no relay would receive it.
    #[doc(hidden)]
    pub async fn check_possible(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
        if compat::is_applied_at_commit(admin, target.slot()).await? {
            return Ok(());
        }
        check_relay_reads_requests(admin, target).await
    }

    /// Whether the rows were changed when the request committed.
    #[doc(hidden)]
    pub fn is_applied(&self) -> bool {
        matches!(self.effect, Effect::Applied(_))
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
        let statement = if compat::may_call(admin, "decide").await? { DECIDE } else { compat::SUBMIT };
        let row = &query(admin, "submit the request", statement, &parameters).await?[0];
        let effect = if row.get("is_applied") {
            Effect::Applied(Withdrawal { at: row.get("at") })
        } else {
            Effect::Unapplied(Unapplied::new(admin, source, slot).await?)
        };
        Ok(SubmittedRequest {
            commands: row.get("requests"),
            events: self.events,
            followers: self.followers,
            aggregates: self.aggregates.len() as u64,
            verb,
            slot: slot.to_owned(),
            chosen_lsn,
            snapshot: self.snapshot,
            effect,
        })
    }
}

/// Applies an action to the matching rows, or asks a relay before release 0.4 to do so. A retry also sends the
/// scheduled events that the filter names by id or position.
pub async fn submit(
    admin: &Admin,
    slot: &str,
    verb: OperatorAction,
    filter: &Filter,
) -> Result<SubmittedRequest, Error> {
    let mut selection = Selection::of_quarantined(admin, slot, verb, filter).await?;
    let names_events = !filter.ids.is_empty() || !filter.positions.is_empty();
    if verb == OperatorAction::Retry
        && names_events
        && SchemaLevel::read(admin).await? >= SchemaLevel::SCHEDULING
    {
        selection.add_scheduled(admin, slot, filter).await?;
    }
    selection.decide(admin, slot, verb).await
}

/// Releases the matching scheduled events, so that the relay sends them at once.
pub async fn send_scheduled(admin: &Admin, slot: &str, filter: &Filter) -> Result<SubmittedRequest, Error> {
    let mut selection = Selection::default();
    selection.add_scheduled(admin, slot, filter).await?;
    selection.decide(admin, slot, OperatorAction::Retry).await
}

/// Reads the relay's progress, scanning only undelivered rows.
pub async fn request_progress(admin: &Admin, request: &SubmittedRequest) -> Result<RequestProgress, Error> {
    let passed = match request.effect {
        Effect::Applied(withdrawal) => withdrawal.senders(admin).await?.is_empty(),
        Effect::Unapplied(unapplied) => unapplied.is_executed(admin, &request.slot).await?,
    };
    let mut progress = RequestProgress { released: 0, untouched: 0, passed };
    for (group, _) in results(admin, request, false, 0).await? {
        let is_released = group.state == Released.as_str();
        match request.verb {
            OperatorAction::Retry if is_released => progress.released += group.events,
            OperatorAction::Retry if group.ours => {}
            OperatorAction::Park if !is_released => {}
            _ => progress.untouched += group.events,
        }
    }
    if request.is_applied() {
        progress.untouched = if passed { 0 } else { request.events };
    }
    Ok(progress)
}

/// Counts the request's events by result.
pub async fn result_counts(admin: &Admin, request: &SubmittedRequest) -> Result<Vec<ResultCount>, Error> {
    Ok(results(admin, request, true, 0).await?.into_iter().map(|(group, _)| group).collect())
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
    let mut first = Vec::new();
    for (group, positions) in results(admin, request, true, rows).await? {
        first.extend(positions.into_iter().map(|at| (group.state == wanted.as_str(), at, group.ours)));
    }
    first.sort_unstable();
    first.truncate(rows as usize);
    let positions: Vec<_> = first.iter().map(|(_, at, _)| *at).collect();
    let events = events_at(admin, &request.slot, &positions, 256).await?;
    let mut events: BTreeMap<_, _> = events.into_iter().map(|event| (event.position, event)).collect();
    Ok(first
        .into_iter()
        .filter_map(|(_, at, ours)| Some(EventResult { event: events.remove(&at)?, ours }))
        .collect())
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
        let group =
            ResultCount { state: row.get("state"), ours: row.get("ours"), reason: row.get("reason"), events };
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
pub struct Withdrawal {
    /// The start of the decision's transaction, which identifies its requests.
    pub(super) at: SystemTime,
}

impl Withdrawal {
    /// Waits until no relay can be sending one of the events. Returns the relays that still can after `limit`.
    pub async fn wait(
        self,
        admin: &Admin,
        target: &RelayTarget,
        limit: Duration,
    ) -> Result<Vec<String>, Error> {
        if SchemaLevel::read(admin).await? < SchemaLevel::DECISIONS {
            let addressed = compat::addressed_relays(admin, target, self.at).await?;
            return compat::wait_for_backlogs(admin, addressed, limit).await;
        }
        let deadline = Instant::now() + limit;
        // A relay older than release 0.4 does not record that it has executed a request. The command therefore waits
        // until that relay has acknowledged a position after the request.
        let backlogs = Backlogs::read(admin, self.senders(admin).await?).await?;
        loop {
            let (mut behind, senders) = (backlogs.behind(admin).await?, self.senders(admin).await?);
            behind.retain(|slot| senders.contains(slot));
            if behind.is_empty() || Instant::now() >= deadline {
                return Ok(behind);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The relays that have yet to report the result.
    async fn senders(self, admin: &Admin) -> Result<Vec<String>, Error> {
        let statement = include_str!("requests/senders.sql");
        let rows = query(admin, "follow the decision", statement, &[(&self.at, Type::TIMESTAMPTZ)]).await?;
        let is_settled = |row: &Row| {
            row.get("is_applied")
                && DecisionsSeen::parse(row.get("seen")).is_some_and(|seen| seen.is_settled(row.get("id")))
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
pub async fn check_relay_reads_requests(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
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
    let row = rows.first().ok_or_else(|| Error::Outage("check the slot: no result".to_owned()))?;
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
