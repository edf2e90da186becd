//! Counts quarantined events by reason for `/status` and the status page.

use std::collections::BTreeMap;
use std::time::Duration;

use postrider_postgres::{Admin, Error, Server};
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::Context;

/// The interval between counts while the total changes.
const INTERVAL_MIN: Duration = Duration::from_secs(2);
/// The interval between counts while it does not.
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Keeps the counts in the health state up to date. They are unknown after a failed query.
pub(super) async fn run(context: &Context, server: &Server) {
    let mut totals = context.quarantine_total.subscribe();
    while let Ok(counted) = totals.wait_for(Option::is_some).await.map(|total| *total) {
        let reasons = match counted {
            Some(0) => Ok(BTreeMap::new()),
            _ => count(server, context.target.slot()).await,
        };
        let reasons =
            reasons.inspect_err(|error| debug!("the quarantine was not counted by reason: {error}"));
        context.health_state.update_peers(|peers| peers.quarantine = reasons.ok());
        let changed = async {
            sleep(INTERVAL_MIN).await;
            totals.wait_for(|total| *total != counted).await.ok();
        };
        timeout(INTERVAL_MAX, changed).await.ok();
    }
}

async fn count(server: &Server, slot: &str) -> Result<BTreeMap<String, u64>, Error> {
    Ok(Admin::connect(server).await?.undelivered(slot).await?.reasons)
}
