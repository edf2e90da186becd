//! A loop without its database does not block a standby that can work, and stays if there is none.

use std::time::Duration;

use anyhow::{Result, ensure};
use lapin::options::QueueDeclareOptions;
use lapin::types::FieldTable;
use lapin::{Connection, ConnectionProperties};
use testenv::consumer::{Queue, Value};
use testenv::{LIMIT, eventually};
use tokio::time::sleep;

use crate::env::{ORDERED, TestEnv, message};
use crate::loops::{Consumer, DEADLINE, SHORT_TIMEOUT, Subject};

/// The time in which a loop notices an outage, leaves, and returns if it is going to.
const ROUND: Duration = Duration::from_secs(DEADLINE.as_secs() + 17);

pub(super) async fn a_standby_that_recovers_first_takes_over(subject: Subject) -> Result<()> {
    recover_the_standby_after(ROUND, subject).await
}

pub(super) async fn a_long_outage_blocks_no_standby(subject: Subject) -> Result<()> {
    recover_the_standby_after(4 * ROUND, subject).await
}

/// A quorum queue reports one consumer to its standby, which must not conclude that it is the only one. It would be
/// given the messages when the active process restarts, and keep them.
pub(super) async fn an_idle_standby_without_its_database_leaves(subject: Subject) -> Result<()> {
    let env = TestEnv::with_queue(ORDERED).await?;
    let _active = start(subject, &env).await?;
    let standby = start(subject, &env).await?;
    cut_off(&standby).await?;
    let has_left = async || Ok((standby.broker.connections().await? == 0).then_some(()));
    eventually("the standby's departure", LIMIT, has_left).await
}

/// RabbitMQ would delete the queue if the loop left it, and would drop the events that are published afterwards.
pub(super) async fn an_auto_delete_queue_survives_an_outage_of_its_only_consumer(
    subject: Subject,
) -> Result<()> {
    let mut env = TestEnv::new().await?;
    env.queue = Queue::existing(env.queue.url(), &env.scope.named("temporary"));
    let connection = Connection::connect(env.queue.url(), ConnectionProperties::default()).await?;
    let options = QueueDeclareOptions { durable: true, auto_delete: true, ..QueueDeclareOptions::default() };
    let channel = connection.create_channel().await?;
    channel.queue_declare(env.queue.name().into(), options, FieldTable::default()).await?;

    let consumer = start(subject, &env).await?;
    cut_off(&consumer).await?;
    consumer.wait_status("database").await?;
    // An idle loop would leave after the deadline, and one with a message ten seconds later.
    sleep(DEADLINE + Duration::from_secs(4)).await;
    env.send([message("E-1")]).await?;
    sleep(Duration::from_secs(10)).await;
    consumer.database.accept().await?;
    ensure!(env.queue.depth().await? == 0, "the loop has given its message back");
    env.expect_handled("E-1").await
}

/// Both replicas lose the database, and the active one never gets it back. The queue drops a message that is returned
/// twice.
async fn recover_the_standby_after(outage: Duration, subject: Subject) -> Result<()> {
    let arguments = [("x-single-active-consumer", Value::Bool(true)), ("x-delivery-limit", Value::Int(1))];
    let env = TestEnv::with_queue(&arguments).await?;
    let active = start(subject, &env).await?;
    let standby = start(subject, &env).await?;
    cut_off(&standby).await?;
    cut_off(&active).await?;
    env.send([message("E-1"), message("E-2")]).await?;
    sleep(outage).await;

    standby.database.accept().await?;
    env.expect_handled("E-1 E-2").await?;
    active.wait_status("database").await?;
    env.expect_no_failure().await
}

/// Starts a replica with a short deadline, and waits until it has subscribed.
pub(super) async fn start(subject: Subject, env: &TestEnv) -> Result<Consumer> {
    let replica = subject.start_with(env, |it| it.statement_timeout = Some(SHORT_TIMEOUT)).await?;
    replica.wait_status("ready").await?;
    Ok(replica)
}

pub(super) async fn cut_off(replica: &Consumer) -> Result<()> {
    replica.database.refuse().await?;
    replica.database.cut().await?;
    Ok(())
}
