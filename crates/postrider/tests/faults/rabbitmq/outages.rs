//! The broker breaks, or the way to it.

use std::time::Duration;

use anyhow::{Result, ensure};
use testenv::{Direction, Frame};
use tokio::time::sleep;

use crate::support::{EXIT_LIMIT, LIMIT, Options, Scenario, run_scenario, size, survives};

#[tokio::test]
async fn the_broker_restarts() -> Result<()> {
    survives("broker restarts", Options::default(), async |scenario| {
        scenario.servers.rabbitmq.restart().await
    })
    .await
}

#[tokio::test]
async fn the_broker_is_killed() -> Result<()> {
    survives("broker killed", Options::default(), async |scenario| {
        scenario.servers.rabbitmq.remember_queues().await?;
        scenario.servers.rabbitmq.sigkill().await?;
        scenario.relay().wait_reason("broker", LIMIT).await?;
        scenario.servers.rabbitmq.start_again().await
    })
    .await
}

#[tokio::test]
async fn the_broker_freezes() -> Result<()> {
    survives("broker frozen", Options::default().set("rabbitmq.heartbeat_s", "2"), async |scenario| {
        scenario.servers.rabbitmq.pause()?;
        scenario.relay().wait_reason("broker", LIMIT).await?;
        scenario.servers.rabbitmq.resume()
    })
    .await
}

#[tokio::test]
async fn relay_and_broker_are_killed_together() -> Result<()> {
    survives("relay and broker killed", Options::default(), async |scenario| {
        scenario.servers.rabbitmq.remember_queues().await?;
        scenario.wait_outstanding(1).await?;
        let Scenario { servers, relays, .. } = scenario;
        let relay = relays.last_mut().expect("it runs");
        let (broker, relay) = tokio::join!(servers.rabbitmq.sigkill(), relay.kill());
        broker.and(relay)?;
        scenario.servers.rabbitmq.start_again().await?;
        scenario.mark_free().await?;
        scenario.start_relay().await
    })
    .await
}

#[tokio::test]
async fn the_connection_to_the_broker_is_cut() -> Result<()> {
    survives("broker's link cut", Options::broker_link(), async |scenario| {
        for _ in 0..3 {
            // So slow that much is on the way, and lost with it.
            scenario.broker_link().rate(Some(100_000));
            scenario.wait_outstanding(100).await?;
            Scenario::cut(scenario.broker_link(), 1).await?;
            scenario.broker_link().rate(None);
            scenario.wait_published(100).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn the_connection_to_the_broker_is_cut_inside_a_frame() -> Result<()> {
    type Wanted = fn(&Frame) -> bool;
    let cuts: [(Direction, Wanted); 3] = [
        (Direction::ToServer, Frame::is_body),
        (Direction::ToServer, |frame| frame.is_method(60, 40)),
        (Direction::ToClient, |frame| frame.is_method(60, 80)),
    ];
    survives("broker's link cut inside a frame", Options::broker_link(), async |scenario| {
        for (direction, wanted) in cuts {
            println!("{}", scenario.broker_link().cut_inside_frame(direction, wanted).fired(LIMIT).await?);
            scenario.wait_published(100).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn an_operator_closes_the_connection_to_the_broker() -> Result<()> {
    survives("broker closes the connection", Options::default(), async |scenario| {
        scenario.servers.rabbitmq.ctl().close_all_connections("a test asks").await?;
        scenario.wait_published(100).await
    })
    .await
}

#[tokio::test]
async fn a_short_silence_of_the_broker_costs_nothing() -> Result<()> {
    run_scenario("broker's link silent for a while", Options::broker_link(), async |scenario| {
        scenario.start_under_load().await?;
        // Long enough for windows to lose their lanes, too short for anything to be given up.
        scenario.broker_link().stall();
        sleep(Duration::from_secs(3)).await;
        scenario.broker_link().resume();
        // Without a mark no copy is forgiven.
        scenario.verify().await.map(drop)
    })
    .await
}

#[tokio::test]
async fn a_long_silence_of_the_broker_ends_the_connection() -> Result<()> {
    let options = Options::broker_link().set("rabbitmq.confirm_timeout_ms", "2000");
    survives("broker's link silent for long", options, async |scenario| {
        scenario.broker_link().stall();
        scenario.relay().wait_reason("broker", LIMIT).await?;
        scenario.broker_link().resume();
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_blocked_broker_is_waited_for() -> Result<()> {
    let options = Options::broker_link().set("rabbitmq.confirm_timeout_ms", "15000");
    run_scenario("broker blocked", options, async |scenario| {
        scenario.start_under_load().await?;
        // So slow that windows are on the way when the broker stops reading.
        scenario.broker_link().rate(Some(20_000));
        scenario.wait_outstanding(500).await?;
        scenario.servers.rabbitmq.block().await?;
        scenario.relay().wait_reason("blocked", LIMIT).await?;
        scenario.broker_link().rate(None);
        // Longer than a confirm may take: its clock stands still, so that no copy is forgiven.
        sleep(Duration::from_secs(18)).await;
        scenario.relay().wait_reason("blocked", LIMIT).await?;
        let status = scenario.relay().status().await?;
        ensure!(status["outstanding"]["windows"].as_u64() > Some(0), "find windows that are out: {status}");
        let found = scenario.program.output(&["doctor"]).await?.stdout;
        ensure!(found.contains("the broker is blocked"), "find that doctor knows: {found}");
        scenario.servers.rabbitmq.unblock().await?;
        scenario.verify().await.map(drop)
    })
    .await
}

#[tokio::test]
async fn a_blocked_broker_does_not_hold_up_the_end() -> Result<()> {
    let options = Options::default().set("rabbitmq.heartbeat_s", "2");
    survives("SIGTERM while the broker is blocked", options, async |scenario| {
        let connection = scenario.connections().await?;
        scenario.servers.rabbitmq.block().await?;
        scenario.relay().wait_reason("blocked", LIMIT).await?;
        // Under load, as memory alarms are, and for longer than heartbeats take to end a connection.
        for _ in 0..size(8, 60) {
            sleep(Duration::from_secs(1)).await;
            scenario.relay().wait_reason("blocked", LIMIT).await?;
        }
        ensure!(scenario.connections().await? == connection, "keep the connection through the alarm");
        scenario.wait_outstanding(1000).await?;
        // Within `limits.drain_timeout_ms`, which is ten seconds.
        scenario.stop_relay(EXIT_LIMIT).await?;
        scenario.servers.rabbitmq.unblock().await?;
        scenario.mark_free().await?;
        scenario.start_relay().await
    })
    .await
}
