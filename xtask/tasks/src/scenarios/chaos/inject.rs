//! Injects and repairs each kind of fault.
//!
//! A marker with the slot position is queued before each fault, to tell the oracle which duplicates are
//! allowed. That also holds for a restart of PostgreSQL, although it can move the slot backwards. After a clean stop
//! of the relay, the marker allows no duplicate.

use std::time::Duration;

use anyhow::Result;
use testenv::writer::Backlog;
use testenv::{ArmedCut, Direction, Frame, Link, Source, Stop, eventually};

use super::fault::{Fault, Kind};
use super::fixture::Fixture;
use super::quarantine;

/// How long to wait for a frame to cut.
const FRAME_LIMIT: Duration = Duration::from_secs(10);

type FramePredicate = fn(&Frame) -> bool;

const BROKER_FRAMES: [(Direction, FramePredicate); 3] = [
    (Direction::ToServer, Frame::is_body),
    (Direction::ToServer, |frame| frame.is_method(60, 40)),
    (Direction::ToClient, |frame| frame.is_method(60, 80)),
];

/// Injects `fault`, then makes the repairs that an operator would make.
pub(super) async fn inject(fixture: &mut Fixture, number: usize, fault: &Fault) -> Result<()> {
    if fault.kind.breaks_consumers() {
        fixture.pause_consuming().await?;
    }
    match fault.kind {
        Kind::BrokerRestarts
        | Kind::BrokerKilled
        | Kind::BrokerFreezes
        | Kind::BrokerBlocked
        | Kind::BrokerClosesConnections
        | Kind::BrokerLinkCut
        | Kind::BrokerLinkCutInFrame
        | Kind::BrokerLinkSilent => {
            fixture.add_fault_marker().await?;
            break_broker(fixture, fault).await?;
        }
        Kind::QueueUnbound | Kind::QueueFull => {
            fixture.add_fault_marker().await?;
            break_queue(fixture, fault).await?;
        }
        Kind::Poison => {
            fixture.add_fault_marker().await?;
            quarantine::poison(&fixture.env, &number.to_string()).await?;
        }
        Kind::QuarantineRetried => {
            fixture.add_fault_marker().await?;
            quarantine::retry(&fixture.env).await?;
        }
        Kind::PostgresRestarts
        | Kind::PostgresRestartsAtOnce
        | Kind::PostgresKilled
        | Kind::PostgresCrashes => {
            fixture.add_fault_marker().await?;
            restart_postgres(fixture, fault.kind).await?;
        }
        Kind::WalsenderTerminated
        | Kind::PostgresLinkCut
        | Kind::PostgresLinkCutInFrame
        | Kind::PostgresLinkSilent => {
            fixture.add_fault_marker().await?;
            break_postgres(fixture, fault).await?;
        }
        Kind::KilledWhileSpilling | Kind::KilledWhileDraining => {
            fixture.add_fault_marker().await?;
            kill_behind_busy_aggregate(fixture, fault.kind).await?;
        }
        Kind::RelayKilled | Kind::RelayTerminated | Kind::StandbyTakesOver => {
            break_relay(fixture, fault.kind).await?;
        }
    }
    fixture.consume().await
}

async fn break_broker(fixture: &mut Fixture, fault: &Fault) -> Result<()> {
    match fault.kind {
        Kind::BrokerRestarts => fixture.pair.rabbitmq.restart().await,
        Kind::BrokerKilled => {
            fixture.pair.rabbitmq.sigkill().await?;
            fixture.hold(fault.hold, fault.inner).await?;
            fixture.pair.rabbitmq.start_again().await
        }
        Kind::BrokerFreezes => {
            fixture.pair.rabbitmq.pause()?;
            fixture.hold(fault.hold, fault.inner).await?;
            fixture.pair.rabbitmq.resume()
        }
        Kind::BrokerBlocked => {
            fixture.pair.rabbitmq.block().await?;
            fixture.hold(fault.hold, fault.inner).await?;
            fixture.pair.rabbitmq.unblock().await
        }
        Kind::BrokerClosesConnections => {
            fixture.pair.rabbitmq.ctl().close_all_connections("chaos test").await
        }
        Kind::BrokerLinkCut => fixture.broker_link.cut().await.map(drop),
        Kind::BrokerLinkCutInFrame => {
            let (direction, wanted) = BROKER_FRAMES[fault.variant];
            fire(fixture.broker_link.cut_inside_frame(direction, wanted)).await;
            Ok(())
        }
        _ => {
            fixture.broker_link.stall();
            fixture.hold(fault.hold, fault.inner).await?;
            fixture.broker_link.resume();
            Ok(())
        }
    }
}

async fn break_queue(fixture: &mut Fixture, fault: &Fault) -> Result<()> {
    let exchange = fixture.env.name().to_owned();
    if fault.kind == Kind::QueueUnbound {
        fixture.env.queue.unbind(&exchange, "#").await?;
        fixture.hold(fault.hold, fault.inner).await?;
        fixture.env.queue.bind(&exchange, "#").await?;
        return if fault.retries() { quarantine::retry(&fixture.env).await } else { Ok(()) };
    }
    // Without a consumer, the queue fills up at once.
    fixture.pause_consuming().await?;
    let full = r#"{"max-length": 1, "overflow": "reject-publish"}"#;
    let pattern = format!("^{}$", fixture.env.queue.name());
    let ctl = fixture.pair.rabbitmq.ctl().clone();
    ctl.run(&["set_policy", "--apply-to", "queues", "full", &pattern, full]).await?;
    fixture.hold(fault.hold, fault.inner).await?;
    ctl.run(&["clear_policy", "full"]).await.map(drop)
}

async fn break_postgres(fixture: &mut Fixture, fault: &Fault) -> Result<()> {
    match fault.kind {
        Kind::WalsenderTerminated if fixture.source == Source::Polling => {
            let terminate =
                "select pg_terminate_backend(pid) from pg_stat_activity where usename = 'postrider_relay'";
            Ok(fixture.env.sql().await?.batch_execute(terminate).await?)
        }
        Kind::WalsenderTerminated => fixture.pair.postgres.terminate_walsenders().await.map(drop),
        Kind::PostgresLinkCut => fixture.postgres_link.cut().await.map(drop),
        Kind::PostgresLinkCutInFrame => {
            fire(
                fixture
                    .postgres_link
                    .cut_inside_frame(Direction::ToClient, fixture.source.event_frames()[fault.variant]),
            )
            .await;
            Ok(())
        }
        _ => {
            fixture.postgres_link.stall();
            fixture.hold(fault.hold, fault.inner).await?;
            fixture.postgres_link.resume();
            Ok(())
        }
    }
}

async fn restart_postgres(fixture: &mut Fixture, kind: Kind) -> Result<()> {
    match kind {
        Kind::PostgresRestarts | Kind::PostgresRestartsAtOnce => {
            let mode = if kind == Kind::PostgresRestarts { Stop::Fast } else { Stop::Immediate };
            fixture.pair.postgres.stop(mode).await?;
            disconnect(&fixture.postgres_link).await?;
            fixture.pair.postgres.start_again().await?;
        }
        Kind::PostgresKilled => {
            fixture.pair.postgres.sigkill().await?;
            disconnect(&fixture.postgres_link).await?;
            fixture.pair.postgres.start_again().await?;
        }
        _ => {
            disconnect(&fixture.postgres_link).await?;
            fixture.pair.postgres.crash().await?;
        }
    }
    fixture.postgres_link.accept().await
}

/// Waits for the cut. If the relay is idle, the cut stays armed and fires later.
async fn fire(cut: ArmedCut) {
    match cut.fired(FRAME_LIMIT).await {
        Ok(cut) => println!("{:16}{cut}", ""),
        Err(_) => println!("{:16}no such frame yet", ""),
    }
}

async fn disconnect(link: &Link) -> Result<()> {
    link.refuse().await?;
    link.cut().await.map(drop)
}

/// Commits more events of one aggregate than the buffer holds, and kills the relay when their rows begin to
/// appear or to disappear. It is also killed if neither happens, as with spilling off.
async fn kill_behind_busy_aggregate(fixture: &mut Fixture, kind: Kind) -> Result<()> {
    let backlog = Backlog { transactions: 1, events: 3000, orders: 1, ..Backlog::default() };
    let mut before = quarantine::count(&fixture.env, "'waiting'").await?;
    fixture.env.write_backlog(&backlog).await?;
    let reached = eventually("spilled rows to change", FRAME_LIMIT, async || {
        let now = quarantine::count(&fixture.env, "'waiting'").await?;
        let before = std::mem::replace(&mut before, now);
        Ok(if kind == Kind::KilledWhileSpilling { now > before } else { now < before }.then_some(()))
    });
    if let Err(error) = reached.await {
        println!("{:16}{error}", "");
    }
    fixture.kill().await?;
    fixture.start()
}

async fn break_relay(fixture: &mut Fixture, kind: Kind) -> Result<()> {
    match kind {
        Kind::RelayKilled => {
            fixture.kill().await?;
            fixture.add_fault_marker_when_inactive().await?;
            fixture.start()
        }
        Kind::RelayTerminated => {
            fixture.end_and_mark().await?;
            fixture.start()
        }
        _ => {
            fixture.add_fault_marker().await?;
            fixture.fail_over().await
        }
    }
}
