//! Counts quarantined events by reason for `/status`, and picks examples for the status page.

use std::collections::BTreeMap;
use std::time::Duration;

use postrider_postgres::quarantine::view;
use postrider_postgres::{Admin, Error, Filter, Server};
use postrider_relay::Reason;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::Context;
use crate::health::Undelivered;

/// The interval between counts while the total changes.
const INTERVAL_MIN: Duration = Duration::from_secs(2);
/// The interval between counts while it does not.
const INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Examples are chosen from this many of the oldest failed events.
const CANDIDATES: u32 = 100;

type Counts = BTreeMap<String, u64>;

/// Keeps the counts in the health state up to date. They are unknown after a failed query.
pub(super) async fn run(context: &Context, server: &Server) {
    let mut totals = context.quarantine_total.subscribe();
    while let Ok(counted) = totals.wait_for(Option::is_some).await.map(|total| *total) {
        let reasons = match counted {
            Some(0) => Ok((Counts::new(), Vec::new())),
            _ => count(server, context.target.slot()).await,
        };
        let reasons =
            reasons.inspect_err(|error| debug!("the quarantine was not counted by reason: {error}"));
        let (reasons, examples) = reasons.ok().unzip();
        context.health_state.update_peers(|peers| {
            peers.quarantine = reasons;
            peers.quarantine_examples = examples.unwrap_or_default();
        });
        let changed = async {
            sleep(INTERVAL_MIN).await;
            totals.wait_for(|total| *total != counted).await.ok();
        };
        timeout(INTERVAL_MAX, changed).await.ok();
    }
}

async fn count(server: &Server, slot: &str) -> Result<(Counts, Vec<Undelivered>), Error> {
    let admin = Admin::connect(server).await?;
    let counts = view::undelivered(&admin, slot).await?.reasons;
    let reasons: Vec<_> = Reason::ALL.into_iter().filter(|reason| *reason != Reason::Follower).collect();
    // Asking for more rows than there are would read all the followers too.
    let failed: u64 = reasons.iter().filter_map(|reason| counts.get(reason.as_str())).sum();
    let rows = u32::try_from(failed).unwrap_or(u32::MAX).min(CANDIDATES);
    let filter = Filter { reasons, ..Filter::default() };
    let positions = view::parked_positions(&admin, slot, &filter, false, None, rows).await?;
    let mut examples: Vec<Undelivered> = Vec::new();
    for event in
        view::parked_events(&admin, slot, &positions).await?.into_iter().filter_map(Undelivered::quarantined)
    {
        if !examples.iter().any(|other| (other.reason, &other.route) == (event.reason, &event.route)) {
            examples.push(event);
        }
    }
    Ok((counts, examples))
}
