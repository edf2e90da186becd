//! The relay receives SIGTERM.

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use testenv::Stop;
use testenv::writer::Backlog;

use crate::support::{EXIT_LIMIT, LIMIT, Options, run_scenario, survives};

#[tokio::test]
async fn a_relay_that_is_told_to_end_leaves_nothing_to_repeat() -> Result<()> {
    run_scenario("drain", Options::default(), async |scenario| {
        scenario.start_under_load().await?;
        for _ in 0..3 {
            scenario.wait_published(200).await?;
            scenario.stop_relay(EXIT_LIMIT).await?;
            let slot = scenario.rig.slot().await?;
            ensure!(slot.active_pid.is_none(), "leave the slot");
            let log = scenario.relay().log();
            let said = log
                .iter()
                .find(|line| line.contains("Postgres has stored the slot's position"))
                .context("read where the slot stands")?;
            let stands = format!("position={}", slot.confirmed_flush_lsn);
            ensure!(said.contains(&stands), "find {stands} in {said:?}");
            scenario.start_relay().await?;
        }
        // Without a mark no copy is forgiven.
        scenario.verify().await.map(drop)
    })
    .await
}

#[tokio::test]
async fn a_relay_without_a_broker_ends_when_it_is_told() -> Result<()> {
    survives("drain while the broker is away", Options::default(), async |scenario| {
        scenario.servers.rabbitmq.stop().await?;
        scenario.relay().wait_reason("broker", LIMIT).await?;
        let outstanding = scenario.wait_outstanding(100).await?;
        scenario.stop_relay(EXIT_LIMIT).await?;
        ensure!(
            scenario.relay().log_text().contains("SIGTERM received: draining"),
            "read that it drains: {outstanding} were outstanding"
        );
        scenario.servers.rabbitmq.start_again().await?;
        scenario.mark_free().await?;
        scenario.start_relay().await
    })
    .await
}

#[tokio::test]
async fn a_second_signal_ends_the_relay_at_once() -> Result<()> {
    survives("two signals", Options::default(), async |scenario| {
        scenario.servers.rabbitmq.block().await?;
        scenario.relay().wait_reason("blocked", LIMIT).await?;
        scenario.wait_outstanding(100).await?;
        scenario.relay().signal(Signal::SIGTERM)?;
        scenario.relay().wait_log("SIGTERM received: draining", LIMIT).await?;
        scenario.relay().signal(Signal::SIGINT)?;
        let exit = scenario.relay().wait_exit(LIMIT).await?;
        ensure!(exit.code() == Some(130), "end at once: {exit}");
        scenario.servers.rabbitmq.unblock().await?;
        scenario.mark_free().await?;
        scenario.start_relay().await
    })
    .await
}

#[tokio::test]
async fn a_relay_without_postgres_ends_when_it_is_told() -> Result<()> {
    survives("drain while Postgres is away", Options::postgres_link(), async |scenario| {
        scenario.servers.postgres.stop(Stop::Immediate).await?;
        scenario.postgres_link().refuse().await?;
        scenario.relay().wait_reason("postgres", LIMIT).await?;
        scenario.stop_relay(EXIT_LIMIT).await?;
        scenario.servers.postgres.start_again().await?;
        scenario.mark_free().await?;
        scenario.postgres_link().accept().await?;
        scenario.start_relay().await
    })
    .await
}

#[tokio::test]
async fn a_transaction_too_large_for_the_drain_does_not_hold_up_the_end() -> Result<()> {
    let options =
        Options::default().set("limits.events_per_second", "1000").set("limits.drain_timeout_ms", "3000");
    run_scenario("drain inside a large transaction", options, async |scenario| {
        scenario.start_relay().await?;
        let large = Backlog { transactions: 1, events: 10_000, ..Backlog::default() };
        scenario.rig.write_backlog(&large).await?;
        scenario.wait_published(500).await?;
        scenario.stop_relay(EXIT_LIMIT).await?;
        let log = scenario.relay().log_text();
        ensure!(log.contains("may be delivered again"), "read how many may repeat");
        scenario.mark_free().await?;
        scenario.program = scenario.program.clone().set("limits.events_per_second", "0");
        scenario.start_relay().await?;
        scenario.start_writer();
        scenario.verify().await.map(drop)
    })
    .await
}
