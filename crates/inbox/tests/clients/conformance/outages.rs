//! Outages and misconfigurations must use up neither a message's deliveries nor its attempts.
//!
//! The queues have a low delivery limit, so a loop that requeues or keeps reconnecting loses its message at once.

use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use testenv::consumer::{Queue, QueueKind, Value};
use testenv::{Direction, Link, Pair, PostgresOptions, RabbitMqOptions, Stop, eventually};
use tokio::time::sleep;

use crate::env::{TestEnv, message};
use crate::loops::{Consumer, Loop, Subject};

/// Long enough for more retries than the drivers have attempts.
const OUTAGE: Duration = Duration::from_secs(2);

pub(super) async fn a_database_outage_or_a_missing_inbox_costs_no_delivery(subject: Subject) -> Result<()> {
    let (env, consumer) = started(subject, 0).await?;
    let blocker = env.block_handler().await?;
    env.send([message("E-1")]).await?;
    env.wait_blocked(1).await?;
    consumer.database.refuse().await?;
    env.execute("select pg_terminate_backend(pid, 60000) from pg_stat_activity where usename = 'ROLE'")
        .await?;
    sleep(OUTAGE).await;
    blocker.batch_execute("commit").await?;
    consumer.database.accept().await?;
    env.wait_handled(2).await?;

    env.execute("revoke postrider_consumer from ROLE").await?;
    env.send([message("E-2")]).await?;
    sleep(OUTAGE).await;
    env.execute("alter schema postrider rename to absent; grant postrider_consumer to ROLE").await?;
    sleep(OUTAGE).await;
    env.execute("alter schema absent rename to postrider").await?;
    expect_first_attempt(&env, "first E-1 E-2").await
}

pub(super) async fn a_long_database_outage_costs_one_delivery(subject: Subject) -> Result<()> {
    let (env, consumer) = started(subject, 1).await?;
    env.execute("revoke postrider_consumer from ROLE").await?;
    env.send([message("E-1")]).await?;
    simulate_consumer_timeouts(&consumer).await?;
    env.execute("grant postrider_consumer to ROLE").await?;
    expect_first_attempt(&env, "first E-1").await
}

pub(super) async fn a_deleted_queue_is_consumed_again_and_a_silent_broker_does_not_block_shutdown(
    subject: Subject,
) -> Result<()> {
    let (env, consumer) = started(subject, 20).await?;
    let (_watching, heartbeats) = watch_handshakes(&consumer.broker);
    env.queue.delete().await?;
    sleep(OUTAGE).await;
    Queue::declare(env.queue.url(), env.queue.name(), QueueKind::Quorum, &[]).await?;
    env.expect_handled("first").await?;
    // A client gives up after about three intervals, and the manual promises 30 seconds.
    let default = heartbeats.try_recv().context("see a reconnection")?;
    assert!((1..=8).contains(&default), "{subject:?}: the default heartbeat is {default} s");

    consumer.broker.stall();
    consumer.stop().await
}

pub(super) async fn heartbeats_continue_during_a_long_handler_and_detect_a_silent_broker(
    subject: Subject,
) -> Result<()> {
    let env = TestEnv::new().await?;
    let blocker = env.block_handler().await?;
    let consumer = subject.start_with(&env, |it| it.amqp_url.push_str("?heartbeat=2")).await?;
    env.send([message("E-1")]).await?;
    env.wait_blocked(1).await?;
    let (_watching, heartbeats) = watch_handshakes(&consumer.broker);
    // RabbitMQ closes a silent connection after two to three intervals.
    sleep(Duration::from_secs(7)).await;
    assert_eq!(consumer.broker.connections().await?, 1, "{subject:?}");
    assert!(heartbeats.try_recv().is_err(), "{subject:?} has reconnected");
    blocker.batch_execute("commit").await?;
    env.wait_handled(1).await?;

    consumer.broker.stall();
    // A stalled link keeps the old connection open. RabbitMQ's default heartbeat would take two minutes.
    let reconnected = async || Ok((consumer.broker.connections().await? > 1).then_some(()));
    eventually("a second connection", Duration::from_secs(110), reconnected).await?;
    consumer.broker.resume();
    env.expect_handled("E-1").await?;
    assert_eq!(heartbeats.try_recv(), Ok(2), "{subject:?}");
    Ok(())
}

/// Reports the heartbeat interval of each new connection in seconds, until the first result is dropped.
fn watch_handshakes(broker: &Link) -> (impl Sized + use<>, mpsc::Receiver<u16>) {
    let (sender, intervals) = mpsc::channel();
    // The predicate only reads `connection.tune-ok`, and never cuts.
    let armed = broker.cut_inside_frame(Direction::ToServer, move |frame| {
        if frame.is_method(10, 31) {
            let _ = sender.send(u16::from_be_bytes([frame.payload[10], frame.payload[11]]));
        }
        false
    });
    (armed, intervals)
}

#[tokio::test]
async fn a_standby_database_and_a_broker_restart_lose_nothing() -> Result<()> {
    let postgres = PostgresOptions { fsync: false, ..PostgresOptions::default() };
    let mut servers = Pair::start(postgres, RabbitMqOptions::current()?).await?;
    let running = try_join_all(Loop::ALL.map(async |kind| {
        let subject = Subject::new(kind, "standby")?;
        let env = TestEnv::on_servers(&servers, &[("x-delivery-limit", Value::Int(2))]).await?;
        let consumer = start_and_handle_first(subject, &env).await?;
        anyhow::Ok((subject, env, consumer))
    }))
    .await?;

    servers.postgres.write("data/standby.signal", "")?;
    servers.postgres.restart(Stop::Fast).await?;
    for (_, env, _) in &running {
        env.send(["E-1", "E-2"].map(message)).await?;
    }
    sleep(OUTAGE).await;
    servers.rabbitmq.restart().await?;
    servers.postgres.connect("postgres").await?.batch_execute("select pg_promote()").await?;

    for (subject, mut env, _consumer) in running {
        env.admin = env.scope.connect().await?;
        env.wait_handled(3).await.with_context(|| format!("{subject:?}"))?;
        expect_first_attempt(&env, "first E-1 E-2").await?;
    }
    Ok(())
}

/// Starts a loop on a queue with a delivery limit, and waits until it has handled the message `first`.
async fn started(subject: Subject, delivery_limit: i32) -> Result<(TestEnv, Consumer)> {
    let env = TestEnv::with_queue(&[("x-delivery-limit", Value::Int(delivery_limit))]).await?;
    let consumer = start_and_handle_first(subject, &env).await?;
    Ok((env, consumer))
}

async fn start_and_handle_first(subject: Subject, env: &TestEnv) -> Result<Consumer> {
    let consumer = subject.start(env).await?;
    env.send([message("first")]).await?;
    env.wait_handled(1).await?;
    Ok(consumer)
}

async fn expect_first_attempt(env: &TestEnv, ids: &str) -> Result<()> {
    env.expect_handled(ids).await?;
    env.expect_no_failure().await
}

/// During a long outage, RabbitMQ disconnects a consumer that holds a message every 30 minutes.
async fn simulate_consumer_timeouts(consumer: &Consumer) -> Result<()> {
    for _ in 0..4 {
        sleep(OUTAGE / 2).await;
        consumer.broker.cut().await?;
    }
    Ok(())
}
