//! Events that wait count against the limits: others flow until a limit is full, and then the relay reads no more.

use std::time::Duration;

use anyhow::{Result, ensure};
use testenv::eventually;
use tokio::time::sleep;

use crate::support::{LIMIT, Options, run_scenario};

/// A route that has no queue for as long as it takes.
fn patient() -> Options {
    Options { keys: "order.#", ..Options::default() }.set("retry.attempts", "100000")
}

#[tokio::test]
async fn events_that_wait_fill_the_limits_and_stop_all() -> Result<()> {
    let options = patient().set("limits.in_flight_events", "60");
    run_scenario("saturated", options, async |scenario| {
        scenario.start_under_load().await?;
        let walsender = scenario.rig.slot().await?.active_pid;
        scenario.write_events(1, 30).await?;
        scenario.wait_outstanding(30).await?;
        scenario.wait_published(1000).await?;
        scenario.relay().wait_ready(LIMIT).await?;

        scenario.write_events(101, 40).await?;
        scenario.relay().wait_reason("saturated", LIMIT).await?;
        ensure!(scenario.wait_outstanding(60).await? == 60, "find the limit full, and not more than full");
        let published = scenario.relay().metric("postrider_events_published_total").await?;
        sleep(Duration::from_secs(2)).await;
        let later = scenario.relay().metric("postrider_events_published_total").await?;
        ensure!((later - published).abs() < 0.5, "see nothing read: {published}, and {later} later");
        ensure!(scenario.quarantine().await?.rows().is_empty(), "put nothing aside");

        scenario.rig.queue.bind(scenario.rig.name(), "single.#").await?;
        scenario.relay().wait_ready(LIMIT).await?;
        ensure!(scenario.rig.slot().await?.active_pid == walsender, "keep the session");
        // Without a mark no copy is forgiven.
        scenario.verify().await.map(drop)
    })
    .await
}

#[tokio::test]
async fn a_debt_that_grows_old_is_told_and_stops_nobody() -> Result<()> {
    let options = patient().set("http.stalled_after_ms", "2000");
    run_scenario("stalled", options, async |scenario| {
        scenario.start_under_load().await?;
        scenario.write_events(1, 1).await?;
        scenario.relay().wait_reason("stalled", LIMIT).await?;
        scenario.relay().wait_log("not ready: an event has been outstanding for", LIMIT).await?;
        // On a slow machine the relay may not have read as far as to that event yet.
        let relay = scenario.relay();
        eventually("what a crash would repeat to grow", LIMIT, async || {
            Ok((relay.metric("postrider_unreported_events").await? >= 1000.0).then_some(()))
        })
        .await?;
        scenario.rig.queue.bind(scenario.rig.name(), "single.#").await?;
        scenario.relay().wait_ready(LIMIT).await?;
        scenario.verify().await.map(drop)
    })
    .await
}
