//! Postgres breaks, or the way to it.

use std::time::Duration;

use anyhow::{Result, ensure};
use testenv::{Direction, Frame, Stop, eventually};
use tokio::time::sleep;

use crate::support::{LIMIT, Options, Scenario, run_scenario, survives};

/// What follows a crash of the server: the slot may be further back than it was, and before the relay is let in, that
/// is marked.
async fn recover(scenario: &mut Scenario) -> Result<()> {
    scenario.servers.postgres.start_again().await?;
    scenario.mark_free().await?;
    scenario.postgres_link().accept().await?;
    scenario.relay().wait_ready(LIMIT).await
}

#[tokio::test]
async fn postgres_restarts_at_once() -> Result<()> {
    survives("Postgres restarts (immediate)", Options::postgres_link(), async |scenario| {
        scenario.servers.postgres.stop(Stop::Immediate).await?;
        scenario.postgres_link().refuse().await?;
        scenario.relay().wait_reason("postgres", LIMIT).await?;
        recover(scenario).await
    })
    .await
}

#[tokio::test]
async fn postgres_is_killed() -> Result<()> {
    survives("Postgres killed", Options::postgres_link(), async |scenario| {
        scenario.servers.postgres.sigkill().await?;
        scenario.postgres_link().refuse().await?;
        recover(scenario).await
    })
    .await
}

#[tokio::test]
async fn the_walsender_is_terminated() -> Result<()> {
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
async fn a_server_without_a_free_connection_is_waited_for() -> Result<()> {
    survives("no connection free", Options::default(), async |scenario| {
        let sql = scenario.rig.sql().await?;
        sql.batch_execute("alter role postrider_relay connection limit 0").await?;
        sql.batch_execute(
            "select pg_terminate_backend(pid) from pg_stat_activity where usename = 'postrider_relay'",
        )
        .await?;
        scenario.relay().wait_log("53300", LIMIT).await?;
        scenario.relay().wait_reason("postgres", LIMIT).await?;
        sql.batch_execute("alter role postrider_relay connection limit -1").await?;
        scenario.relay().wait_ready(LIMIT).await
    })
    .await
}

#[tokio::test]
async fn the_connection_to_postgres_is_cut_inside_a_frame() -> Result<()> {
    type Wanted = fn(&Frame) -> bool;
    let cuts: [Wanted; 3] =
        [|frame| frame.is_wal(b'I'), |frame| frame.is_wal(b'C'), |frame| frame.is_wal(b'B')];
    survives("Postgres' link cut inside a frame", Options::postgres_link(), async |scenario| {
        for wanted in cuts {
            let cut = scenario.postgres_link().cut_inside_frame(Direction::ToClient, wanted);
            println!("{}", cut.fired(LIMIT).await?);
            scenario.wait_published(100).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn all_connections_to_postgres_are_cut() -> Result<()> {
    survives("Postgres' link cut", Options::postgres_link(), async |scenario| {
        for _ in 0..3 {
            // The stream, and what stands beside it.
            Scenario::cut(scenario.postgres_link(), 2).await?;
            scenario.wait_published(100).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_short_silence_of_postgres_costs_nothing() -> Result<()> {
    run_scenario("Postgres' link silent for a while", Options::postgres_link(), async |scenario| {
        scenario.start_under_load().await?;
        scenario.postgres_link().stall();
        sleep(Duration::from_secs(3)).await;
        scenario.postgres_link().resume();
        // Without a mark no copy is forgiven.
        scenario.verify().await.map(drop)
    })
    .await
}

/// A server that gives up a silent relay after four seconds, and tells so to a relay that wants to know.
fn impatient() -> Options {
    Options { session: vec!["wal_sender_timeout=4s"], ..Options::postgres_link() }
}

#[tokio::test]
async fn a_long_silence_of_postgres_ends_the_session() -> Result<()> {
    survives("Postgres' link silent for long", impatient(), async |scenario| {
        scenario.postgres_link().stall();
        scenario.relay().wait_reason("postgres", LIMIT).await?;
        scenario.postgres_link().resume();
        scenario.relay().wait_ready(LIMIT).await
    })
    .await
}

#[tokio::test]
async fn a_host_of_postgres_that_is_lost_and_comes_back_is_found_again() -> Result<()> {
    survives("Postgres' link silent, then refused", impatient(), async |scenario| {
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
async fn a_relay_that_is_full_keeps_its_session() -> Result<()> {
    let options = impatient().set("limits.in_flight_events", "50");
    run_scenario("broker away for longer than wal_sender_timeout", options, async |scenario| {
        scenario.start_under_load().await?;
        // What is out when the broker goes may be there already and come again.
        scenario.rig.mark().await?;
        scenario.servers.rabbitmq.stop().await?;
        scenario.wait_outstanding(50).await?;
        let walsender = scenario.rig.slot().await?.active_pid;
        // Three times the server's patience, with frames that nobody takes.
        sleep(Duration::from_secs(12)).await;
        scenario.relay().wait_reason("broker", LIMIT).await?;
        ensure!(
            walsender.is_some() && scenario.rig.slot().await?.active_pid == walsender,
            "keep the session"
        );
        scenario.servers.rabbitmq.start_again().await?;
        scenario.verify().await.map(drop)
    })
    .await
}
