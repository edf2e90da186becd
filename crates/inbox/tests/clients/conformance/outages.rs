//! Outages and misconfigurations must use up neither a message's deliveries nor its attempts.
//!
//! The queues have a low delivery limit, so a loop that requeues or keeps reconnecting loses its message at once.
//! These tests mostly wait, so each runs all loops side by side.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::FutureExt as _;
use futures_util::future::{join_all, try_join_all};
use testenv::consumer::{Queue, QueueKind, Value};
use testenv::{Pair, PostgresOptions, RabbitMqOptions, Stop, eventually};
use tokio::time::sleep;

use crate::env::{TestEnv, message};
use crate::loops::{Consumer, Loop};

/// Long enough for more retries than the drivers have attempts.
const OUTAGE: Duration = Duration::from_secs(2);

#[tokio::test]
async fn a_database_outage_costs_no_delivery() -> Result<()> {
    for_each_loop(0, async |env, consumer| {
        let blocker = env.block_handler().await?;
        env.send([message("E-1")]).await?;
        env.wait_blocked(1).await?;
        consumer.database.refuse().await?;
        env.execute("select pg_terminate_backend(pid) from pg_stat_activity where usename = 'ROLE'").await?;
        sleep(OUTAGE).await;
        blocker.batch_execute("commit").await?;
        consumer.database.accept().await?;
        expect_first_attempt(env, "first E-1").await
    })
    .await
}

#[tokio::test]
async fn a_missing_privilege_or_inbox_costs_no_delivery() -> Result<()> {
    for_each_loop(0, async |env, _consumer| {
        env.execute("revoke postrider_consumer from ROLE").await?;
        env.send([message("E-1")]).await?;
        sleep(OUTAGE).await;
        env.execute("alter schema postrider rename to absent; grant postrider_consumer to ROLE").await?;
        sleep(OUTAGE).await;
        env.execute("alter schema absent rename to postrider").await?;
        expect_first_attempt(env, "first E-1").await
    })
    .await
}

#[tokio::test]
async fn a_missing_parking_queue_costs_no_delivery() -> Result<()> {
    for_each_loop(0, async |env, consumer| {
        consumer.send_unparkable(env).await?;
        sleep(OUTAGE).await;
        restore_parking(env).await?;
        env.expect_handled("first").await
    })
    .await
}

#[tokio::test]
async fn a_long_database_outage_costs_one_delivery() -> Result<()> {
    for_each_loop(1, async |env, consumer| {
        env.execute("revoke postrider_consumer from ROLE").await?;
        env.send([message("E-1")]).await?;
        simulate_consumer_timeouts(&consumer).await?;
        env.execute("grant postrider_consumer to ROLE").await?;
        expect_first_attempt(env, "first E-1").await
    })
    .await
}

#[tokio::test]
async fn a_long_parking_outage_costs_one_delivery() -> Result<()> {
    for_each_loop(1, async |env, consumer| {
        consumer.send_unparkable(env).await?;
        simulate_consumer_timeouts(&consumer).await?;
        restore_parking(env).await
    })
    .await
}

#[tokio::test]
async fn a_deleted_queue_is_consumed_again_when_it_returns() -> Result<()> {
    for_each_loop(20, async |env, _consumer| {
        env.queue.delete().await?;
        sleep(OUTAGE).await;
        Queue::declare(env.queue.url(), env.queue.name(), QueueKind::Quorum, &[]).await?;
        env.expect_handled("first").await
    })
    .await
}

#[tokio::test]
async fn heartbeats_continue_during_a_long_handler() -> Result<()> {
    for_each_loop(0, async |env, consumer| {
        let blocker = env.block_handler().await?;
        env.send([message("E-1")]).await?;
        env.wait_blocked(1).await?;
        // RabbitMQ closes a connection that has missed two heartbeats, which are 6 to 8 seconds apart.
        sleep(Duration::from_secs(20)).await;
        assert_eq!(consumer.broker.connections().await?, 1);
        blocker.batch_execute("commit").await?;
        env.expect_handled("first E-1").await
    })
    .await
}

#[tokio::test]
async fn a_silent_broker_is_detected() -> Result<()> {
    for_each_loop(20, async |env, consumer| {
        consumer.broker.stall();
        // A stalled link keeps the old connection open. RabbitMQ's default heartbeat would take two minutes.
        let reconnected = async || Ok((consumer.broker.connections().await? > 1).then_some(()));
        eventually("a second connection", Duration::from_secs(110), reconnected).await?;
        consumer.broker.resume();
        env.expect_handled("first").await
    })
    .await
}

#[tokio::test]
async fn a_silent_broker_does_not_block_shutdown() -> Result<()> {
    for_each_loop(20, async |_, consumer| {
        consumer.broker.stall();
        consumer.stop().await
    })
    .await
}

#[tokio::test]
async fn a_standby_database_and_a_broker_restart_lose_nothing() -> Result<()> {
    let postgres = PostgresOptions { fsync: false, ..PostgresOptions::default() };
    let mut servers = Pair::start(postgres, RabbitMqOptions::current()?).await?;
    let running = try_join_all(Loop::ALL.map(async |subject| {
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

/// Runs the scenario for every loop once it has handled the message `first`, and names all loops that fail.
async fn for_each_loop(
    delivery_limit: i32,
    scenario: impl AsyncFn(&TestEnv, Consumer) -> Result<()>,
) -> Result<()> {
    let run = async |subject| {
        let env = TestEnv::with_queue(&[("x-delivery-limit", Value::Int(delivery_limit))]).await?;
        scenario(&env, start_and_handle_first(subject, &env).await?).await
    };
    side_by_side(run).await
}

/// Runs a test for every loop at once, and names all loops that fail.
pub(super) async fn side_by_side(run: impl AsyncFn(Loop) -> Result<()>) -> Result<()> {
    let results =
        join_all(Loop::ALL.map(async |subject| match AssertUnwindSafe(run(subject)).catch_unwind().await {
            Ok(result) => result.err().map(|error| format!("{subject:?}: {error:#}")),
            Err(_) => Some(format!("{subject:?}: an assertion failed")),
        }));
    let failures: Vec<_> = results.await.into_iter().flatten().collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

async fn start_and_handle_first(subject: Loop, env: &TestEnv) -> Result<Consumer> {
    let consumer = subject.start(env).await?;
    env.send([message("first")]).await?;
    env.wait_handled(1).await?;
    Ok(consumer)
}

async fn expect_first_attempt(env: &TestEnv, ids: &str) -> Result<()> {
    env.expect_handled(ids).await?;
    assert_eq!(env.text("select max(attempts) from postrider.inbox").await?, "1");
    Ok(())
}

/// During a long outage, RabbitMQ disconnects a consumer that holds a message every 30 minutes.
async fn simulate_consumer_timeouts(consumer: &Consumer) -> Result<()> {
    for _ in 0..4 {
        sleep(OUTAGE / 2).await;
        consumer.broker.cut().await?;
    }
    Ok(())
}

async fn restore_parking(env: &TestEnv) -> Result<()> {
    Queue::declare(env.parking.url(), env.parking.name(), QueueKind::Classic, &[]).await?;
    env.expect_parked("E-1", "poison").await.map(drop)
}
