//! Events that wait for a retry count against the in-flight limits and affect readiness.

use std::time::Duration;

use anyhow::{Result, ensure};
use testenv::eventually;
use tokio::time::sleep;

use crate::support::{LIMIT, Options, run_scenario};

/// Leaves `single.#` unbound and retries its events indefinitely.
fn endless_retries() -> Options {
    Options { keys: "order.#", ..Options::default() }.set("retry.attempts", "100000")
}

#[tokio::test]
async fn reading_pauses_when_retries_fill_the_buffer() -> Result<()> {
    let options = endless_retries().set("limits.in_flight_events", "60");
    run_scenario("saturated", options, async |scenario| {
        scenario.start_under_load().await?;
        let walsender = scenario.env.slot().await?.active_pid;
        scenario.write_events(1, 30).await?;
        scenario.wait_outstanding(30).await?;
        scenario.wait_published(1000).await?;
        scenario.relay().wait_ready(LIMIT).await?;

        scenario.write_events(101, 40).await?;
        scenario.relay().wait_reason("saturated", LIMIT).await?;
        ensure!(scenario.wait_outstanding(60).await? == 60, "the limit was exceeded");
        let published = scenario.relay().metric("postrider_events_published_total").await?;
        sleep(Duration::from_secs(2)).await;
        let later = scenario.relay().metric("postrider_events_published_total").await?;
        ensure!((later - published).abs() < 0.5, "publishing continued from {published} to {later}");
        ensure!(scenario.quarantine().await?.rows().is_empty(), "the quarantine is not empty");

        scenario.env.queue.bind(scenario.env.name(), "single.#").await?;
        scenario.relay().wait_ready(LIMIT).await?;
        ensure!(scenario.env.slot().await?.active_pid == walsender, "the replication session was restarted");
        // The queue has no fault marker, so the oracle rejects any duplicate.
        scenario.verify().await.map(drop)
    })
    .await
}

#[tokio::test]
async fn old_outstanding_event_reports_stalled_without_blocking_others() -> Result<()> {
    let options = endless_retries().set("http.stalled_after_ms", "2000");
    run_scenario("stalled", options, async |scenario| {
        scenario.start_under_load().await?;
        scenario.write_events(1, 1).await?;
        scenario.relay().wait_reason("stalled", LIMIT).await?;
        scenario.relay().wait_log("not ready: an event has been outstanding for", LIMIT).await?;
        // On a slow machine the relay may not have read that event yet.
        let relay = scenario.relay();
        eventually("unreported events to accumulate", LIMIT, async || {
            Ok((relay.metric("postrider_unreported_events").await? >= 1000.0).then_some(()))
        })
        .await?;
        scenario.env.queue.bind(scenario.env.name(), "single.#").await?;
        scenario.relay().wait_ready(LIMIT).await?;
        scenario.verify().await.map(drop)
    })
    .await
}
