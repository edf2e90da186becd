//! Deferred messages together with the Rust loop's own limits, outages and shutdowns. The conformance suite has the
//! behaviour that all loops share.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use anyhow::Result;
use postrider_inbox::Inbox;
use postrider_inbox::consumer::{Consumer, Event, Handle, HandleError, NotReady};
use testenv::consumer::{Queue, QueueKind, Value};
use testenv::{Link, Protocol};
use tokio::time::sleep;
use tokio_postgres::Transaction;

use super::fixture::{Running, TestEnv, TestHandler, message, sequenced};

/// Stores a message that is due at once, as a library in any language could have done.
async fn store(env: &TestEnv, id: &str, properties: &str) -> Result<()> {
    let call = "select postrider.inbox_defer('worker', $1, '', $2, '1 day', queue => $3)";
    env.sql.query_one(call, &[&id, &properties.as_bytes(), &env.queue.name()]).await?;
    Ok(())
}

async fn store_typed(env: &TestEnv, id: &str, kind: &str) -> Result<()> {
    store(env, id, &format!(r#"{{"message_id": "{id}", "type": "{kind}"}}"#)).await
}

#[tokio::test]
async fn retries_need_no_broker_and_are_bounded_by_the_handle_limit() -> Result<()> {
    let mut env = TestEnv::new("deferred no broker").await?;
    let broker = Link::start(env.scope.addresses().rabbitmq_port, Protocol::Amqp)?;
    broker.refuse().await?;
    env.urls.broker = broker.through(&env.urls.broker);
    env.settings.handle_limit = Duration::from_secs(2);
    store_typed(&env, "E-1", "slow").await?;
    let running = env.run(TestHandler::default());
    running.wait_status(Some(NotReady::Broker)).await?;
    // If the limit expires during a slow commit, the success is found afterwards and counts as a duplicate.
    running
        .wait("a failure and a success", |counts| {
            counts.retries >= 1 && counts.handled + counts.duplicates == 1
        })
        .await?;
    env.wait_deferred("").await?;
    assert_eq!(env.number("select count(*) from handled").await?, 1);
    Ok(())
}

#[tokio::test]
async fn a_locked_inbox_is_an_outage() -> Result<()> {
    tokio::try_join!(check_locked_inbox(1), check_locked_inbox(2)).map(drop)
}

async fn check_locked_inbox(batch_size: usize) -> Result<()> {
    let mut env = TestEnv::new("deferred locked inbox").await?;
    env.settings.handle_limit = Duration::from_secs(2);
    let consumer =
        Consumer::new(env.settings.clone(), Inbox::new("worker"), env.urls.clone(), TestHandler::default());
    let running = Running::start(consumer.batches(batch_size, Duration::from_secs(1)));
    running.wait_status(None).await?;
    let blocker = env.scope.connect().await?;
    blocker.batch_execute("begin; lock postrider.inbox").await?;
    env.publish(vec![message("E-1", "good"), message("E-2", "good")]).await?;
    let detail = running.wait_status(Some(NotReady::Database)).await?;
    assert!(detail.contains("has not answered the claim"), "{detail}");

    blocker.batch_execute("commit").await?;
    env.wait_number("select count(*) from handled", 2).await?;
    running.wait_status(None).await.map(drop)
}

#[tokio::test]
async fn a_slow_retry_occupies_no_worker_and_a_shutdown_costs_it_no_attempt() -> Result<()> {
    let mut env = TestEnv::new("deferred shutdown").await?;
    (env.settings.workers, env.settings.drain_limit) = (2, Duration::from_millis(100));
    store_typed(&env, "E-1", "slow").await?;
    let running = env.run(TestHandler::default());
    running.wait("the retry", |counts| counts.in_progress == 1).await?;
    env.publish(vec![message("E-2", "slow"), message("E-3", "good")]).await?;
    running.wait("the second delivery", |counts| counts.handled == 1).await?;
    assert_eq!(running.stop().await?.in_progress, 0);
    let untouched = "select count(*) from postrider.inbox_deferred where attempts = 0 and running is null";
    assert_eq!(env.number(untouched).await?, 1);
    Ok(())
}

/// Has six conflicts, then loses its connection, and then succeeds.
#[derive(Default)]
struct Unlucky(AtomicU32);

impl Handle for Unlucky {
    async fn handle(&self, _: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
        let statement = match self.0.fetch_add(1, Relaxed) {
            0..6 => "do $$ begin raise serialization_failure; end $$",
            6 => "select pg_terminate_backend(pg_backend_pid())",
            _ => "select",
        };
        Ok(transaction.batch_execute(statement).await?)
    }
}

#[tokio::test]
async fn conflicts_and_one_lost_connection_cost_a_retry_no_attempt() -> Result<()> {
    let env = TestEnv::new("deferred conflicts").await?;
    store_typed(&env, "E-1", "good").await?;
    let running = env.run(Unlucky::default());
    env.wait_deferred("").await?;
    let counts = running.stop().await?;
    assert_eq!((counts.handled, counts.retries), (1, 0));
    Ok(())
}

#[tokio::test]
async fn a_retry_of_an_unusable_message_does_not_reach_the_handler() -> Result<()> {
    const STOPPED: &str = "E-1 stopped poison, text-1 stopped poison, zero-0 stopped poison";
    let mut env = TestEnv::new("deferred unusable").await?;
    env.settings.check_sequence = true;
    store(&env, "E-1", "not JSON").await?;
    let mut text = sequenced("text", 1, "good");
    text.headers[2].1 = Value::Text("1".to_owned());
    env.publish(vec![text, sequenced("zero", 0, "good")]).await?;
    let running = env.run(TestHandler::default());
    env.wait_deferred(STOPPED).await?;
    env.sql.batch_execute("select postrider.inbox_retry(number) from postrider.inbox_deferred").await?;
    env.wait_deferred(STOPPED).await?;
    assert_eq!(running.stop().await?.handled, 0);
    Ok(())
}

#[tokio::test]
async fn waiting_at_the_limit_costs_one_delivery_however_long_it_takes() -> Result<()> {
    let mut env = TestEnv::new("deferred hold").await?;
    let one_redelivery = [("x-delivery-limit", Value::Int(1))];
    env.queue =
        Queue::declare(env.queue.url(), &env.scope.named("l"), QueueKind::Quorum, &one_redelivery).await?;
    env.settings.queue = env.queue.name().to_owned();
    env.settings.hold_limit = Duration::from_secs(1);
    env.sql
        .batch_execute("insert into postrider.inbox_limit (consumer, messages) values ('worker', 1)")
        .await?;
    // The head is stored in advance. If that took the consumer longer than `hold_limit`, it would use up the
    // follower's only redelivery.
    let head = "select postrider.inbox_defer('worker', 'o-1', '', '{}', '1 day', 'poison', queue => $1,
        aggregate => 'order/o')";
    env.sql.query_one(head, &[&env.queue.name()]).await?;
    env.publish(vec![sequenced("o", 2, "good")]).await?;
    let running = env.run(TestHandler::default());
    assert!(running.wait_status(Some(NotReady::Full)).await?.contains("postrider.inbox_limit"));
    env.publish(vec![message("E-1", "good")]).await?;
    sleep(env.settings.hold_limit * 4).await;
    assert_eq!(running.counts().handled, 0, "no other delivery starts");

    env.sql.batch_execute("update postrider.inbox_limit set messages = 100").await?;
    env.wait_deferred("o-1 stopped poison, o-2 blocked").await?;
    running.wait("the other message", |counts| counts.handled == 1).await?;
    running.wait_status(None).await.map(drop)
}
