//! PostgreSQL crashes, and connections to it are cut or stall.

use std::time::Duration;

use anyhow::{Result, ensure};
use testenv::{Direction, Source, Stop, eventually};
use tokio::time::sleep;

use crate::support::{LIMIT, Options, Scenario, run_scenario, survives};

/// Restarts a crashed server. The slot falls back, but nothing that was acknowledged before the crash may be repeated.
async fn recover(scenario: &mut Scenario) -> Result<()> {
    scenario.servers.postgres.start_again().await?;
    scenario.postgres_link().accept().await?;
    scenario.relay().wait_ready(LIMIT).await
}

#[tokio::test]
async fn survives_immediate_shutdown() -> Result<()> {
    survives("Postgres restarts (immediate)", Options::postgres_link(), async |scenario| {
        scenario.servers.postgres.stop(Stop::Immediate).await?;
        scenario.postgres_link().refuse().await?;
        scenario.relay().wait_reason("postgres", LIMIT).await?;
        recover(scenario).await
    })
    .await
}

#[tokio::test]
async fn survives_walsender_termination() -> Result<()> {
    survives("walsender terminated", Options::default(), async |scenario| {
        for _ in 0..3 {
            eventually("a walsender to be terminated", LIMIT, async || {
                Ok((scenario.servers.postgres.terminate_walsenders().await? > 0).then_some(()))
            })
            .await?;
            scenario.wait_published(100).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn waits_while_the_connection_limit_is_reached() -> Result<()> {
    survives("no connection free", Options::default(), async |scenario| {
        let sql = scenario.env.sql().await?;
        let relay = scenario.env.scope.roles().relay().to_owned();
        sql.batch_execute(&format!("alter role {relay} connection limit 0")).await?;
        sql.batch_execute(&format!(
            "select pg_terminate_backend(pid) from pg_stat_activity where usename = '{relay}'"
        ))
        .await?;
        scenario.relay().wait_log("53300", LIMIT).await?;
        scenario.relay().wait_reason("postgres", LIMIT).await?;
        sql.batch_execute(&format!("alter role {relay} connection limit -1")).await?;
        scenario.relay().wait_ready(LIMIT).await
    })
    .await
}

#[tokio::test]
async fn survives_a_cut_inside_a_frame() -> Result<()> {
    survives("Postgres' link cut inside a frame", Options::postgres_link(), async |scenario| {
        for wanted in Source::selected().event_frames() {
            let cut = scenario.postgres_link().cut_inside_frame(Direction::ToClient, wanted);
            println!("{}", cut.fired(LIMIT).await?);
            scenario.wait_published(100).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn survives_a_cut_of_all_connections() -> Result<()> {
    survives("Postgres' link cut", Options::postgres_link(), async |scenario| {
        for _ in 0..3 {
            // The replication connection and the admin connection.
            Scenario::cut(scenario.postgres_link(), 2).await?;
            scenario.wait_published(100).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn short_stall_causes_no_duplicates() -> Result<()> {
    run_scenario("Postgres' link silent for a while", Options::postgres_link(), async |scenario| {
        scenario.start_under_load().await?;
        scenario.postgres_link().stall();
        sleep(Duration::from_secs(3)).await;
        scenario.postgres_link().resume();
        // The queue has no fault marker, so the oracle rejects any duplicate.
        scenario.verify().await.map(drop)
    })
    .await
}

/// Sets `wal_sender_timeout` to four seconds. The relay derives its own timeout from that setting.
fn short_sender_timeout() -> Options {
    Options { session: vec!["wal_sender_timeout=4s"], ..Options::postgres_link() }.short_lease()
}

mod versioned {
    use super::*;

    #[tokio::test]
    async fn survives_sigkill_of_postgres() -> Result<()> {
        survives("Postgres killed", Options::postgres_link(), async |scenario| {
            scenario.servers.postgres.sigkill().await?;
            scenario.postgres_link().refuse().await?;
            recover(scenario).await
        })
        .await
    }
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn reconnects_after_the_host_was_unreachable() -> Result<()> {
        survives("Postgres' link silent, then refused", short_sender_timeout(), async |scenario| {
            scenario.postgres_link().stall();
            scenario.relay().wait_reason("postgres", LIMIT).await?;
            scenario.postgres_link().refuse().await?;
            scenario.postgres_link().cut().await?;
            scenario.postgres_link().resume();
            sleep(Duration::from_secs(1)).await;
            scenario.postgres_link().accept().await?;
            scenario.relay().wait_ready(LIMIT).await
        })
        .await
    }

    #[tokio::test]
    async fn long_stall_causes_a_reconnect() -> Result<()> {
        survives("Postgres' link silent for long", short_sender_timeout(), async |scenario| {
            scenario.postgres_link().stall();
            scenario.relay().wait_reason("postgres", LIMIT).await?;
            scenario.postgres_link().resume();
            scenario.relay().wait_ready(LIMIT).await
        })
        .await
    }

    #[tokio::test]
    async fn saturated_relay_keeps_its_replication_session() -> Result<()> {
        let options = short_sender_timeout().set("limits.in_flight_events", "50");
        run_scenario("broker away for longer than wal_sender_timeout", options, async |scenario| {
            scenario.start_under_load().await?;
            // Events in flight when the broker stops may be delivered twice.
            scenario.env.add_fault_marker().await?;
            scenario.servers.rabbitmq.stop().await?;
            scenario.wait_outstanding(50).await?;
            let walsender = scenario.env.slot().await?.active_pid;
            // Wait for three times `wal_sender_timeout` while the relay reads nothing.
            sleep(Duration::from_secs(12)).await;
            scenario.relay().wait_reason("broker", LIMIT).await?;
            ensure!(
                walsender.is_some() && scenario.env.slot().await?.active_pid == walsender,
                "the replication session was restarted"
            );
            scenario.servers.rabbitmq.start_again().await?;
            scenario.verify().await.map(drop)
        })
        .await
    }
}
