//! Memory is bounded by the configured limits and the largest row, regardless of transaction size and outage
//! length.
//!
//! `POSTRIDER_FAULTS=full` runs these tests at full size, which takes half an hour.

use std::time::Duration;

use anyhow::{Result, ensure};
use testenv::writer::Backlog;
use testenv::{RabbitMqOptions, eventually};
use tokio::time::{Instant, sleep};

use crate::support::{LIMIT, Options, Scenario, run_scenario, size, survives};

/// The allowed peak RSS with the default limits.
const PEAK_BYTES: u64 = 192 << 20;
/// The allowed RSS of a relay whose buffer is empty.
const BASE_BYTES: u64 = 64 << 20;
const LARGEST_ROW: u32 = 50_000_000;

fn limit() -> Duration {
    LIMIT * size(1, 10)
}

/// Makes the server end the session if the relay sends no status update for three seconds.
fn short_sender_timeout() -> Options {
    Options { session: vec!["wal_sender_timeout=3s"], ..Options::default() }
}

/// Checks that all events arrive once over a single replication session, with an RSS of at most `peak` bytes.
async fn expect_bounded_memory(
    scenario: &mut Scenario,
    name: &str,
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
    println!("{name}: {} events, peak RSS {} MiB of {} MiB", verdict.committed, used >> 20, peak >> 20);
    // The queue has no fault marker, so the oracle rejects any duplicate.
    verdict.expect_clean()?;
    ensure!(used <= peak, "peak RSS of {used} bytes exceeds {peak}");
    let now = scenario.env.slot().await?.active_pid;
    // At full size, the relay cannot hold the streamed transaction, and replaces the walsender within its session.
    let relay_log = scenario.relay().log_text();
    let has_switched = relay_log.contains("a new walsender continues the session")
        && relay_log.matches("the replication slot streams from").count() == 1;
    ensure!(
        walsender.is_some() && (walsender == now || has_switched),
        "the walsender changed from {walsender:?} to {now:?}"
    );
    let log = scenario.servers.postgres.log();
    let timeout = log
        .lines()
        .find(|line| line.contains(scenario.env.name()) && line.contains("due to replication timeout"));
    ensure!(timeout.is_none(), "expected no timeout in the log: {timeout:?}");
    scenario.stop_relay(LIMIT).await
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn large_transaction_uses_bounded_memory() -> Result<()> {
        // The rate limit keeps the buffer full for several times `wal_sender_timeout`.
        let [events, rate] = [size(36_000, 200_000), size(2_000, 1_000)];
        let mut options = short_sender_timeout();
        options.configuration.push(("limits.events_per_second", if rate == 1_000 { "1000" } else { "2000" }));
        run_scenario("large transaction", options, async |scenario| {
            scenario.start_relay().await?;
            let walsender = scenario.env.slot().await?.active_pid;
            scenario.env.write_backlog(&Backlog { transactions: 1, events, ..Backlog::default() }).await?;
            expect_bounded_memory(scenario, "large transaction", events, walsender, PEAK_BYTES).await
        })
        .await
    }

    #[tokio::test]
    async fn large_rows_use_bounded_memory() -> Result<()> {
        run_scenario("large rows", short_sender_timeout(), async |scenario| {
            scenario.start_relay().await?;
            let walsender = scenario.env.slot().await?.active_pid;
            let events = size(200, 2_000);
            let rows = Backlog {
                transactions: 1,
                events,
                orders: 100,
                payload_bytes: 1_000_000,
                ..Backlog::default()
            };
            scenario.env.write_backlog(&rows).await?;
            expect_bounded_memory(scenario, "large rows", events, walsender, PEAK_BYTES).await
        })
        .await
    }

    #[tokio::test]
    async fn huge_row_uses_at_most_three_times_its_size() -> Result<()> {
        // RabbitMQ 4 accepts only 16 MiB by default.
        let settings = vec![("max_message_size".to_owned(), "67108864".to_owned())];
        let broker = Some(RabbitMqOptions { settings, ..RabbitMqOptions::default() });
        let options =
            Options { broker, ..short_sender_timeout() }.set("rabbitmq.message_bytes_max", "67108864");
        run_scenario("huge row", options, async |scenario| {
            scenario.start_relay().await?;
            let walsender = scenario.env.slot().await?.active_pid;
            let row =
                Backlog { transactions: 1, events: 1, payload_bytes: LARGEST_ROW, ..Backlog::default() };
            scenario.env.write_backlog(&row).await?;
            let peak = BASE_BYTES + 3 * u64::from(LARGEST_ROW);
            expect_bounded_memory(scenario, "huge row", 1, walsender, peak).await
        })
        .await
    }

    #[tokio::test]
    async fn oversized_row_is_quarantined_in_bounded_memory() -> Result<()> {
        run_scenario("huge poisonous row", short_sender_timeout(), async |scenario| {
            scenario.start_relay().await?;
            let row =
                Backlog { transactions: 1, events: 1, payload_bytes: LARGEST_ROW, ..Backlog::default() };
            scenario.env.write_backlog(&row).await?;
            let found =
                scenario.wait_quarantine("the row in quarantine", |found| found.undelivered() == 1).await?;
            ensure!(found.rows()[0].reason == "message_too_large", "unexpected reason: {found:?}");
            let used = scenario.relay().usage()?.peak_rss_bytes;
            println!("huge poisonous row: peak RSS {} MiB", used >> 20);
            ensure!(
                used <= BASE_BYTES + 3 * u64::from(LARGEST_ROW),
                "peak RSS of {used} bytes exceeds the limit"
            );
            let id = found.rows()[0].message_id.clone().unwrap_or_default();
            scenario.verify_with_quarantined(&[&id]).await.map(drop)
        })
        .await
    }

    #[tokio::test]
    async fn broker_outage_under_load_uses_bounded_memory() -> Result<()> {
        survives("outage under load", short_sender_timeout(), async |scenario| {
            scenario.servers.rabbitmq.stop().await?;
            let walsender = scenario.env.slot().await?.active_pid;
            // Write a backlog in addition to the steady workload.
            let outage = Duration::from_secs(size(6, 600).into());
            let started = Instant::now();
            while started.elapsed() < outage {
                let load = Backlog { transactions: 10_000, orders: 5_000, ..Backlog::default() };
                scenario.env.write_backlog(&load).await?;
                sleep(outage / 50).await;
            }
            scenario.relay().wait_reason("broker", LIMIT).await?;
            let status = scenario.relay().status().await?;
            println!("at the end of the outage: {}", status["outstanding"]);
            let now = scenario.env.slot().await?.active_pid;
            ensure!(
                walsender.is_some() && walsender == now,
                "the walsender changed from {walsender:?} to {now:?}"
            );
            scenario.servers.rabbitmq.start_again().await?;
            scenario.relay().wait_ready(LIMIT).await?;
            let mut writer = scenario.writer.take().expect("the writer is running");
            writer.stop().await?;
            eventually("the relay to catch up", limit(), async || {
                Ok((scenario.relay().status().await?["outstanding"]["events"] == 0).then_some(()))
            })
            .await?;
            let used = scenario.relay().usage()?.peak_rss_bytes;
            println!("outage under load: peak RSS {} MiB", used >> 20);
            ensure!(used <= PEAK_BYTES, "peak RSS of {used} bytes exceeds {PEAK_BYTES}");
            Ok(())
        })
        .await
    }
}
