//! A fast shutdown of PostgreSQL waits for walsenders, so the relay must disconnect in every state.

use std::time::Duration;

use anyhow::Result;
use testenv::Stop;
use testenv::writer::Backlog;
use tokio_postgres::types::PgLsn;

use crate::support::{LIMIT, Options, Scenario, run_scenario};

/// A shutdown takes a few seconds, and ten more if the relay notices it only by its failing checks. The server does not
/// end the session by itself, because the relay keeps sending status updates.
const STOP_LIMIT: Duration = Duration::from_secs(50);

async fn stop_and_start(scenario: &mut Scenario) -> Result<()> {
    let acknowledged = stop(scenario).await?;
    start(scenario, acknowledged).await
}

/// Stops the server, and returns the slot's position before that.
async fn stop(scenario: &mut Scenario) -> Result<PgLsn> {
    let acknowledged = scenario.env.slot().await?.confirmed_flush_lsn;
    println!("pg_ctl stop: {:.1?}", scenario.servers.postgres.stop_within(Stop::Fast, STOP_LIMIT).await?);
    scenario.postgres_link().refuse().await?;
    Ok(acknowledged)
}

/// Starts the server. Nothing that was `acknowledged` may be repeated, wherever the slot has fallen back to.
async fn start(scenario: &mut Scenario, acknowledged: PgLsn) -> Result<()> {
    scenario.servers.postgres.start_again().await?;
    scenario.env.queue.add_fault_marker(acknowledged).await?;
    scenario.postgres_link().accept().await?;
    scenario.relay().wait_ready(LIMIT).await
}

#[tokio::test]
async fn idle_relay_does_not_block_shutdown() -> Result<()> {
    run_scenario("stop, idle", Options::postgres_link(), async |scenario| {
        scenario.start_under_load().await?;
        let mut writer = scenario.writer.take().expect("the writer is running");
        writer.stop().await?;
        scenario.wait_acknowledged().await?;
        stop_and_start(scenario).await?;
        scenario.start_writer();
        scenario.verify().await.map(drop)
    })
    .await
}

#[tokio::test]
async fn relay_under_load_does_not_block_shutdown() -> Result<()> {
    run_scenario("stop, under load", Options::postgres_link(), async |scenario| {
        scenario.start_under_load().await?;
        stop_and_start(scenario).await?;
        scenario.verify().await.map(drop)
    })
    .await
}

#[tokio::test]
async fn relay_without_a_broker_does_not_block_shutdown() -> Result<()> {
    run_scenario("stop, broker down", Options::postgres_link(), async |scenario| {
        scenario.start_under_load().await?;
        scenario.servers.rabbitmq.stop().await?;
        println!("outstanding: {}", scenario.wait_outstanding(1).await?);
        let acknowledged = stop(scenario).await?;
        scenario.servers.rabbitmq.start_again().await?;
        start(scenario, acknowledged).await?;
        scenario.verify().await.map(drop)
    })
    .await
}

mod versioned {
    mod extended {
        use super::super::*;

        #[tokio::test]
        async fn saturated_relay_does_not_block_shutdown() -> Result<()> {
            stop_while_saturated(false).await
        }

        /// The relay cannot connect to learn that the server is shutting down.
        #[tokio::test]
        async fn saturated_relay_behind_a_refusing_proxy_does_not_block_shutdown() -> Result<()> {
            stop_while_saturated(true).await
        }

        async fn stop_while_saturated(is_refused: bool) -> Result<()> {
            let options = Options::postgres_link().set("limits.in_flight_events", "50");
            run_scenario("stop, saturated", options, async |scenario| {
                scenario.start_under_load().await?;
                scenario.servers.rabbitmq.stop().await?;
                // Write more than the socket buffers can hold.
                scenario.env.write_backlog(&Backlog { transactions: 10_000, ..Backlog::default() }).await?;
                println!("outstanding: {}", scenario.wait_outstanding(50).await?);
                if is_refused {
                    scenario.postgres_link().refuse().await?;
                }
                let acknowledged = stop(scenario).await?;
                scenario.servers.rabbitmq.start_again().await?;
                start(scenario, acknowledged).await?;
                scenario.verify().await.map(drop)
            })
            .await
        }
    }
}
