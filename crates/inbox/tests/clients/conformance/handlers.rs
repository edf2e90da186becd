//! Handlers that end their transaction, crash or take long.

use std::time::Duration;

use anyhow::Result;
use testenv::consumer::{Message, Queue, QueueKind, Value};
use testenv::{LIMIT, eventually};
use tokio::time::sleep;

use crate::env::{STORED, TestEnv, aggregate, message, typed};
use crate::loops::Subject;

fn sleeping(id: &str, milliseconds: u32) -> Message {
    Message { body: milliseconds.to_string().into(), ..typed(id, "sleep") }
}

/// Waits until the handler's call with this number has written its row and not yet committed.
async fn wait_running(env: &TestEnv, call: u32) -> Result<()> {
    // The session of an earlier call can outlive its process for a moment.
    env.wait_until(&format!("select is_called and last_value >= {call} from handled_position_seq")).await?;
    env.wait_until(
        "select count(*) > 0 from pg_locks join pg_stat_activity using (pid)
         where datname = current_database() and relation = 'handled'::regclass and state = 'idle in transaction'",
    )
    .await
}

pub(super) async fn a_message_that_crashes_the_process_is_stopped_and_no_other(
    subject: Subject,
) -> Result<()> {
    let env = TestEnv::new().await?;
    let innocent = Message { headers: aggregate("other"), ..sleeping("innocent", 700) };
    env.send([innocent, typed("E-1", "crash")]).await?;
    // Two crashes are not counted: that of the first delivery, and one beside other handlers.
    let mut crashes = 0;
    let _consumer = loop {
        let mut consumer = subject.start_with(&env, |it| (it.prefetch, it.workers) = (8, 8)).await?;
        let stopped = eventually("a crash or a stopped message", LIMIT, async || {
            let died = consumer.has_crashed()?;
            let stopped = env.text(STORED).await? == "E-1 stopped crashed";
            Ok((died || stopped).then_some(stopped))
        });
        if stopped.await? {
            break consumer;
        }
        crashes += 1;
        assert!(crashes <= 5, "{subject:?}");
    };
    env.wait_handled(1).await?;
    let rows = "select string_agg(concat_ws(' ', message_id, status, attempts), ', ') from postrider.inbox";
    assert_eq!(env.text(rows).await?, "innocent completed 1");
    Ok(())
}

pub(super) async fn a_shutdown_during_a_handler_costs_no_attempt(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    env.send([sleeping("E-1", 600_000)]).await?;
    // The second time, the message is a redelivery.
    for call in 1..=2 {
        let consumer = subject.start(&env).await?;
        wait_running(&env, call).await?;
        consumer.stop().await?;
        assert_eq!(env.text("select count(*) from postrider.inbox").await?, "0");
    }
    env.expect_no_failure().await
}

/// RabbitMQ 4.3 enforces the timeout to the second, and returns only the messages that have exceeded it.
pub(super) async fn the_consumer_timeout_does_not_reorder_an_aggregate(subject: Subject) -> Result<()> {
    let env = TestEnv::with_queue(&[
        ("x-single-active-consumer", Value::Bool(true)),
        ("x-consumer-timeout", Value::Long(3000)),
    ])
    .await?;
    let first = subject.start_with(&env, |it| it.prefetch = 4).await?;
    let second = subject.start_with(&env, |it| it.prefetch = 4).await?;
    first.wait_connected().await?;
    second.wait_connected().await?;
    let times = [1500, 2500, 200, 200, 200, 200, 200].into_iter().enumerate();
    env.send(times.map(|(id, time)| sleeping(&id.to_string(), time))).await?;
    env.expect_handled("0 1 2 3 4 5 6").await
}

/// RabbitMQ 4.3 refuses to change the consumer timeout of a classic queue.
pub(super) async fn a_classic_queue_works_with_a_prefetch(subject: Subject) -> Result<()> {
    let mut env = TestEnv::new().await?;
    env.queue = Queue::declare(env.queue.url(), &env.scope.named("classic"), QueueKind::Classic, &[]).await?;
    let _consumer = subject.start_with(&env, |it| it.prefetch = 2).await?;
    // The last of these arrive only if the first were acknowledged.
    env.send(["a", "b", "c", "d"].map(message)).await?;
    env.expect_handled("a b c d").await
}

pub(super) async fn a_second_broker_url_works(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let down = testenv::Link::start(env.scope.addresses().rabbitmq_port, testenv::Protocol::Amqp)?;
    down.refuse().await?;
    let blocker = env.block_handler().await?;
    let consumer = subject
        .start_with(&env, |it| it.amqp_url = format!("{},{}", down.through(env.queue.url()), it.amqp_url))
        .await?;
    env.send([message("E-1")]).await?;
    env.wait_blocked(1).await?;
    consumer.broker.cut().await?;
    sleep(Duration::from_secs(1)).await;
    blocker.batch_execute("commit").await?;
    env.expect_handled("E-1").await
}

pub(super) async fn an_error_leaves_no_row_data_in_the_log_or_the_inbox(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let consumer = subject.start(&env).await?;
    env.send([typed("E-1", "fail")]).await?;
    consumer.wait_logged("out of stock").await?;
    env.wait_until("select count(last_error) = 1 from postrider.inbox_deferred").await?;
    let stored = env.text("select last_error from postrider.inbox_deferred").await?;
    assert!(stored.contains("out of stock") && !stored.contains("4111-1111"), "{stored}");
    assert_eq!(consumer.count_logged("4111-1111"), 0, "{:?}", consumer.log());
    Ok(())
}
