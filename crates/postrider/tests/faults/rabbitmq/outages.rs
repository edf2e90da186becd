//! RabbitMQ restarts, crashes or blocks publishers, and connections to it are cut or stall.

use std::time::Duration;

use anyhow::{Result, ensure};
use testenv::{Direction, Frame};
use tokio::time::sleep;

use crate::support::{EXIT_LIMIT, LIMIT, Options, Scenario, run_scenario, size, survives};

#[tokio::test]
async fn survives_a_restart() -> Result<()> {
    survives("broker restarts", Options::default(), async |scenario| {
        scenario.servers.rabbitmq.restart().await
    })
    .await
}

#[tokio::test]
async fn survives_a_frozen_broker() -> Result<()> {
    survives("broker frozen", Options::default().set("rabbitmq.heartbeat_s", "2"), async |scenario| {
        scenario.servers.rabbitmq.pause()?;
        scenario.relay().wait_reason("broker", LIMIT).await?;
        scenario.servers.rabbitmq.resume()
    })
    .await
}

#[tokio::test]
async fn survives_sigkill_of_relay_and_broker() -> Result<()> {
    survives("relay and broker killed", Options::default(), async |scenario| {
        scenario.servers.rabbitmq.remember_queues().await?;
        scenario.wait_outstanding(1).await?;
        let Scenario { servers, relays, .. } = scenario;
        let relay = relays.last_mut().expect("the process is running");
        let (broker, relay) = tokio::join!(servers.rabbitmq.sigkill(), relay.kill());
        broker.and(relay)?;
        scenario.servers.rabbitmq.start_again().await?;
        scenario.add_fault_marker_when_inactive().await?;
        scenario.start_relay().await
    })
    .await
}

#[tokio::test]
async fn survives_a_cut_connection() -> Result<()> {
    survives("broker's link cut", Options::broker_link(), async |scenario| {
        for _ in 0..3 {
            // Throttle the connection so that the cut loses many messages in flight.
            scenario.broker_link().rate(Some(10_000));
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
async fn survives_a_cut_inside_a_frame() -> Result<()> {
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
async fn survives_a_forced_connection_close() -> Result<()> {
    survives("broker closes the connection", Options::default(), async |scenario| {
        scenario.servers.rabbitmq.ctl().close_all_connections("a test asks").await?;
        scenario.wait_published(100).await
    })
    .await
}

#[tokio::test]
async fn short_stall_causes_no_duplicates() -> Result<()> {
    run_scenario("broker's link silent for a while", Options::broker_link(), async |scenario| {
        scenario.start_under_load().await?;
        // The stall is long enough for lanes to switch channels, but shorter than any timeout.
        scenario.broker_link().stall();
        sleep(Duration::from_secs(3)).await;
        scenario.broker_link().resume();
        // The queue has no fault marker, so the oracle rejects any duplicate.
        scenario.verify().await.map(drop)
    })
    .await
}

#[tokio::test]
async fn long_stall_causes_a_reconnect() -> Result<()> {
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
async fn blocked_broker_does_not_prevent_shutdown() -> Result<()> {
    let options = Options::default().set("rabbitmq.heartbeat_s", "2");
    survives("SIGTERM while the broker is blocked", options, async |scenario| {
        let connection = scenario.connections().await?;
        scenario.servers.rabbitmq.block().await?;
        scenario.relay().wait_reason("blocked", LIMIT).await?;
        // Keep the alarm active under load for longer than the heartbeat timeout.
        for _ in 0..size(8, 60) {
            sleep(Duration::from_secs(1)).await;
            scenario.relay().wait_reason("blocked", LIMIT).await?;
        }
        ensure!(scenario.connections().await? == connection, "the relay reconnected during the alarm");
        scenario.wait_outstanding(1000).await?;
        scenario.stop_relay(EXIT_LIMIT).await?;
        scenario.servers.rabbitmq.unblock().await?;
        scenario.add_fault_marker_when_inactive().await?;
        scenario.start_relay().await
    })
    .await
}

mod versioned {
    use super::*;

    #[tokio::test]
    async fn survives_sigkill_of_the_broker() -> Result<()> {
        survives("broker killed", Options::default(), async |scenario| {
            scenario.servers.rabbitmq.remember_queues().await?;
            scenario.servers.rabbitmq.sigkill().await?;
            scenario.relay().wait_reason("broker", LIMIT).await?;
            scenario.servers.rabbitmq.start_again().await
        })
        .await
    }
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn confirm_timeout_is_paused_while_the_broker_is_blocked() -> Result<()> {
        let options = Options::broker_link().set("rabbitmq.confirm_timeout_ms", "15000");
        run_scenario("broker blocked", options, async |scenario| {
            scenario.start_under_load().await?;
            // Throttle the connection so that windows are in flight when the broker stops reading.
            scenario.broker_link().rate(Some(20_000));
            scenario.wait_outstanding(500).await?;
            scenario.servers.rabbitmq.block().await?;
            scenario.relay().wait_reason("blocked", LIMIT).await?;
            scenario.broker_link().rate(None);
            // Wait longer than the confirm timeout. If it fired, events would be duplicated.
            sleep(Duration::from_secs(18)).await;
            scenario.relay().wait_reason("blocked", LIMIT).await?;
            let status = scenario.relay().status().await?;
            ensure!(
                status["outstanding"]["windows"].as_u64() > Some(0),
                "expected windows in flight: {status}"
            );
            let found = scenario.program.output(&["doctor"]).await?.stdout;
            ensure!(found.contains("the broker is blocked"), "doctor missed the alarm: {found}");
            scenario.servers.rabbitmq.unblock().await?;
            scenario.verify().await.map(drop)
        })
        .await
    }
}
