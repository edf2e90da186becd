//! Memory is bounded by the limits and the largest row (P5), whatever the size of a transaction or the length of an
//! outage; and Postgres is answered all the time.
//!
//! The rows are smaller than they could be; `POSTRIDER_FAULTS=full` makes them as large as the promise is meant,
//! which takes half an hour.

use std::time::Duration;

use anyhow::{Result, ensure};
use testenv::eventually;
use testenv::writer::Backlog;
use tokio::time::{Instant, sleep};

use crate::support::{LIMIT, Options, Scenario, run_scenario, size, survives};

/// With the default limits.
const PEAK_BYTES: u64 = 192 << 20;
const LARGEST_ROW: u32 = 50_000_000;

fn limit() -> Duration {
    LIMIT * size(1, 10)
}

/// A server that gives up whoever is silent for three seconds.
fn impatient() -> Options {
    Options { session: vec!["wal_sender_timeout=3s"], ..Options::default() }
}

/// So many events arrive once, over one session, and the relay stays below `peak`.
async fn stays_below(
    scenario: &mut Scenario,
    row: &str,
    events: u32,
    walsender: Option<i32>,
    peak: u64,
) -> Result<()> {
    eventually("all to be published", limit(), async || {
        let published = scenario.relay().metric("postrider_events_published_total").await?;
        Ok((published >= f64::from(events)).then_some(()))
    })
    .await?;
    let (verdict, _) = scenario.run_oracle(&[], limit()).await?;
    let used = scenario.relay().usage()?.peak_rss_bytes;
    println!("{row}: {} events, peak RSS {} MiB of {} MiB", verdict.committed, used >> 20, peak >> 20);
    // Without a mark no copy is forgiven.
    verdict.expect_clean()?;
    ensure!(used <= peak, "stay below {peak} bytes: {used}");
    let now = scenario.rig.slot().await?.active_pid;
    ensure!(walsender.is_some() && walsender == now, "keep the session of {walsender:?}: it is {now:?}");
    let log = scenario.servers.postgres.log();
    let timeout = log
        .lines()
        .find(|line| line.contains(scenario.rig.name()) && line.contains("due to replication timeout"));
    ensure!(timeout.is_none(), "find no timeout in the log: {timeout:?}");
    scenario.stop_relay(LIMIT).await
}

#[tokio::test]
async fn a_large_transaction_and_a_slow_broker_take_little_memory() -> Result<()> {
    // In the short form so slow that the relay is full for several times the server's patience.
    let [events, rate] = [size(36_000, 200_000), size(2_000, 1_000)];
    let mut options = impatient();
    options.configuration.push(("limits.events_per_second", if rate == 1_000 { "1000" } else { "2000" }));
    run_scenario("large transaction", options, async |scenario| {
        scenario.start_relay().await?;
        let walsender = scenario.rig.slot().await?.active_pid;
        scenario.rig.write_backlog(&Backlog { transactions: 1, events, ..Backlog::default() }).await?;
        stays_below(scenario, "large transaction", events, walsender, PEAK_BYTES).await
    })
    .await
}

#[tokio::test]
async fn large_rows_take_little_memory() -> Result<()> {
    run_scenario("large rows", impatient(), async |scenario| {
        scenario.start_relay().await?;
        let walsender = scenario.rig.slot().await?.active_pid;
        let events = size(200, 2_000);
        let rows =
            Backlog { transactions: 1, events, orders: 100, payload_bytes: 1_000_000, ..Backlog::default() };
        scenario.rig.write_backlog(&rows).await?;
        stays_below(scenario, "large rows", events, walsender, PEAK_BYTES).await
    })
    .await
}

#[tokio::test]
async fn a_huge_row_takes_four_times_its_size() -> Result<()> {
    let options = impatient().set("rabbitmq.message_bytes_max", "67108864");
    run_scenario("huge row", options, async |scenario| {
        scenario.start_relay().await?;
        let walsender = scenario.rig.slot().await?.active_pid;
        let row = Backlog { transactions: 1, events: 1, payload_bytes: LARGEST_ROW, ..Backlog::default() };
        scenario.rig.write_backlog(&row).await?;
        let peak = PEAK_BYTES + 4 * u64::from(LARGEST_ROW);
        stays_below(scenario, "huge row", 1, walsender, peak).await
    })
    .await
}

#[tokio::test]
async fn a_huge_row_that_no_broker_takes_goes_to_quarantine_in_little_memory() -> Result<()> {
    run_scenario("huge poisonous row", impatient(), async |scenario| {
        scenario.start_relay().await?;
        let row = Backlog { transactions: 1, events: 1, payload_bytes: LARGEST_ROW, ..Backlog::default() };
        scenario.rig.write_backlog(&row).await?;
        let found =
            scenario.wait_quarantine("the row in quarantine", |found| found.undelivered() == 1).await?;
        ensure!(found.rows()[0].reason == "message_too_large", "find why: {found:?}");
        let used = scenario.relay().usage()?.peak_rss_bytes;
        println!("huge poisonous row: peak RSS {} MiB", used >> 20);
        ensure!(used <= PEAK_BYTES + 4 * u64::from(LARGEST_ROW), "stay below the limit: {used}");
        let id = found.rows()[0].message_id.clone().unwrap_or_default();
        scenario.verify_with_quarantined(&[&id]).await.map(drop)
    })
    .await
}

#[tokio::test]
async fn an_outage_under_load_takes_little_memory() -> Result<()> {
    survives("outage under load", impatient(), async |scenario| {
        scenario.servers.rabbitmq.stop().await?;
        let walsender = scenario.rig.slot().await?.active_pid;
        // The shop sells on beside it.
        let outage = Duration::from_secs(size(6, 600).into());
        let begun = Instant::now();
        while begun.elapsed() < outage {
            let load = Backlog { transactions: 10_000, orders: 5_000, ..Backlog::default() };
            scenario.rig.write_backlog(&load).await?;
            sleep(outage / 50).await;
        }
        scenario.relay().wait_reason("broker", LIMIT).await?;
        let status = scenario.relay().status().await?;
        println!("at the end of the outage: {}", status["outstanding"]);
        let now = scenario.rig.slot().await?.active_pid;
        ensure!(walsender.is_some() && walsender == now, "keep the session of {walsender:?}: it is {now:?}");
        scenario.servers.rabbitmq.start_again().await?;
        scenario.relay().wait_ready(LIMIT).await?;
        let mut writer = scenario.writer.take().expect("it has begun");
        writer.stop().await?;
        eventually("the relay to catch up", limit(), async || {
            Ok((scenario.relay().status().await?["outstanding"]["events"] == 0).then_some(()))
        })
        .await?;
        let used = scenario.relay().usage()?.peak_rss_bytes;
        println!("outage under load: peak RSS {} MiB", used >> 20);
        ensure!(used <= PEAK_BYTES, "stay below {PEAK_BYTES} bytes: {used}");
        Ok(())
    })
    .await
}
