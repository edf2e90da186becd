//! The released operations that the binary no longer uses, and that are more than one call of a folder's function.

use postrider_relay::{AggregateKey, Columns, Lsn};

use crate::connect::admin::Admin;
use crate::error::Error;
use crate::operator::events::EventFilter;
use crate::operator::replay::{ReplayPlan, ReplayTo, parked_replay_rows, plan_replay_of, submit_replay_rows};
use crate::preflight;
use crate::sql::target::RelayTarget;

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

/// Finds the matching rows that are currently in the outbox tables.
pub(super) async fn plan_replay(
    admin: &Admin,
    target: &RelayTarget,
    columns: &Columns,
    replay: &Replay,
) -> Result<ReplayPlan, Error> {
    let Replay { ids, aggregates, since, until } = replay.clone();
    plan_replay_of(admin, target, columns, &EventFilter { ids, aggregates, types: Vec::new(), since, until })
        .await
}

/// Submits the replay requests, optionally overriding the exchange. `on_progress` receives the number
/// submitted.
///
/// Returns the number of rows that still existed, and a WAL position that the slot passes once all of
/// them are delivered or quarantined.
pub(super) async fn replay(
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

/// Counts the replayed events that were quarantined at or after this position.
pub(super) async fn replays_parked(admin: &Admin, target: &RelayTarget, since: Lsn) -> Result<u64, Error> {
    Ok(parked_replay_rows(admin, target, since, None).await?.iter().map(|(_, events)| events).sum())
}
