//! Graceful shutdown on SIGTERM.

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use testenv::Stop;
use testenv::writer::Backlog;

use crate::support::{EXIT_LIMIT, LIMIT, Options, run_scenario, survives};

#[tokio::test]
async fn graceful_shutdown_causes_no_duplicates() -> Result<()> {
    run_scenario("drain", Options::default(), async |scenario| {
        scenario.start_under_load().await?;
        for _ in 0..3 {
            scenario.wait_published(200).await?;
            scenario.stop_relay(EXIT_LIMIT).await?;
            let slot = scenario.env.slot().await?;
            ensure!(slot.active_pid.is_none(), "the slot is still active");
            let log = scenario.relay().log();
            let logged = log
                .iter()
                .find(|line| line.contains("Postgres has stored the"))
                .context("find the final position in the log")?;
            let position = format!("position={}", slot.confirmed_flush_lsn);
            ensure!(logged.contains(&position), "expected {position} in {logged:?}");
            scenario.start_relay().await?;
        }
        // The queue has no fault marker, so the oracle rejects any duplicate.
        scenario.verify().await.map(drop)
    })
    .await
}

#[tokio::test]
async fn relay_exits_while_the_broker_is_down() -> Result<()> {
    survives("drain while the broker is away", Options::default(), async |scenario| {
        scenario.servers.rabbitmq.stop().await?;
        scenario.relay().wait_reason("broker", LIMIT).await?;
        let outstanding = scenario.wait_outstanding(100).await?;
        scenario.stop_relay(EXIT_LIMIT).await?;
        ensure!(
            scenario.relay().log_text().contains("SIGTERM received: draining"),
            "the drain of {outstanding} events was not logged"
        );
        scenario.servers.rabbitmq.start_again().await?;
        scenario.add_fault_marker_when_inactive().await?;
        scenario.start_relay().await
    })
    .await
}

#[tokio::test]
async fn second_signal_exits_immediately() -> Result<()> {
    survives("two signals", Options::default(), async |scenario| {
        scenario.servers.rabbitmq.block().await?;
        scenario.relay().wait_reason("blocked", LIMIT).await?;
        scenario.wait_outstanding(100).await?;
        scenario.relay().signal(Signal::SIGTERM)?;
        scenario.relay().wait_log("SIGTERM received: draining", LIMIT).await?;
        scenario.relay().signal(Signal::SIGINT)?;
        let exit = scenario.relay().wait_exit(LIMIT).await?;
        ensure!(exit.code() == Some(130), "expected exit code 130: {exit}");
        scenario.servers.rabbitmq.unblock().await?;
        scenario.add_fault_marker_when_inactive().await?;
        scenario.start_relay().await
    })
    .await
}

#[tokio::test]
async fn relay_exits_while_postgres_is_down() -> Result<()> {
    survives("drain while Postgres is away", Options::postgres_link(), async |scenario| {
        scenario.servers.postgres.stop(Stop::Immediate).await?;
        scenario.postgres_link().refuse().await?;
        scenario.relay().wait_reason("postgres", LIMIT).await?;
        scenario.stop_relay(EXIT_LIMIT).await?;
        scenario.servers.postgres.start_again().await?;
        scenario.postgres_link().accept().await?;
        scenario.start_relay().await
    })
    .await
}

#[tokio::test]
async fn drain_timeout_interrupts_a_large_transaction() -> Result<()> {
    // At this rate the transaction takes 100 seconds, so it cannot finish before the signal and the drain.
    let options =
        Options::default().set("limits.events_per_second", "100").set("limits.drain_timeout_ms", "3000");
    run_scenario("drain inside a large transaction", options, async |scenario| {
        scenario.start_relay().await?;
        let large = Backlog { transactions: 1, events: 10_000, ..Backlog::default() };
        scenario.env.write_backlog(&large).await?;
        scenario.wait_published(50).await?;
        scenario.stop_relay(EXIT_LIMIT).await?;
        let log = scenario.relay().log_text();
        ensure!(log.contains("may be delivered again"), "possible duplicates were not logged");
        scenario.add_fault_marker_when_inactive().await?;
        scenario.program = scenario.program.clone().set("limits.events_per_second", "0");
        scenario.start_relay().await?;
        scenario.start_writer();
        scenario.verify().await.map(drop)
    })
    .await
}

mod extended {
    use super::*;

    /// The walsender is then waiting to write, and the relay's socket is full of unread data.
    #[tokio::test]
    async fn a_stop_during_a_backlog_causes_no_duplicates() -> Result<()> {
        // A stop sends the whole buffer. On a busy machine, a full default buffer can outlast the drain timeout.
        let options = Options::default().set("limits.in_flight_events", "2048");
        run_scenario("drain during a backlog", options, async |scenario| {
            scenario
                .env
                .write_backlog(&Backlog { transactions: 50_000, events: 1, ..Backlog::default() })
                .await?;
            for _ in 0..3 {
                scenario.start_relay().await?;
                scenario.wait_published(1000).await?;
                scenario.stop_relay(EXIT_LIMIT).await?;
                let log = scenario.relay().log_text();
                ensure!(log.contains("Postgres has stored the"), "the last acknowledgement has not arrived");
            }
            scenario.start_relay().await?;
            // The queue has no fault marker, so the oracle rejects any duplicate.
            scenario.verify().await.map(drop)
        })
        .await
    }
}
