//! Ordering and graceful shutdown of the consumer.

use std::time::Duration;

use anyhow::Result;
use testenv::consumer::{Queue, QueueKind, Value};

use super::fixture::{TestEnv, TestHandler, message, sequenced};

#[tokio::test]
async fn aggregates_stay_in_order_while_some_of_their_messages_fail() -> Result<()> {
    let env = TestEnv::new("loop order").await?;
    let (aggregates, numbers) = (10, 7);
    let mut messages = Vec::new();
    for seq in 1..=numbers {
        for aggregate in 0..aggregates {
            let kind = if (seq + aggregate) % 7 == 0 { "twice" } else { "good" };
            messages.push(sequenced(&format!("o{aggregate}"), seq, kind));
        }
    }
    env.publish(messages).await?;
    let running = env.run(TestHandler::default());
    env.wait_number("select count(*) from handled", aggregates * numbers).await?;
    let counts = running.stop().await?;
    for aggregate in 0..aggregates {
        let handled = env.handled(&format!("o{aggregate}")).await?;
        assert_eq!(handled, (1..=numbers).collect::<Vec<_>>(), "o{aggregate}");
    }
    assert!(counts.retries > 0 && counts.stopped == 0, "{counts:?}");
    assert_eq!(env.queue.left().await?, 0);
    Ok(())
}

#[tokio::test]
async fn shutdown_finishes_running_handlers_and_requeues_the_rest() -> Result<()> {
    let mut env = TestEnv::new("loop stop").await?;
    env.settings.workers = 2;
    env.publish((0..20).map(|n| message(&format!("E-{n}"), "good")).collect()).await?;
    let running = env.run(TestHandler { delay: Duration::from_millis(300), ..TestHandler::default() });
    running.wait("two handlers to start", |counts| counts.in_progress == 2).await?;
    let counts = running.stop().await?;
    assert!(counts.handled >= 2 && counts.handled < 20, "{counts:?}");
    assert_eq!(env.number("select count(*) from handled").await?, i64::try_from(counts.handled)?);
    // Every committed message was acknowledged, so the next consumer sees no duplicates.
    let running = env.run(TestHandler::default());
    env.wait_number("select count(*) from handled", 20).await?;
    assert_eq!(running.stop().await?.duplicates, 0);
    Ok(())
}

#[tokio::test]
async fn dropping_the_future_keeps_the_order() -> Result<()> {
    let mut env = TestEnv::new("loop drop").await?;
    let arguments = [("x-single-active-consumer", Value::Bool(true))];
    env.queue = Queue::declare(env.queue.url(), &env.scope.named("s"), QueueKind::Quorum, &arguments).await?;
    (env.settings.queue, env.settings.prefetch) = (env.queue.name().to_owned(), 8);
    env.publish((1..=60).map(|seq| sequenced("o", seq, "good")).collect()).await?;
    let start = || env.run(TestHandler { delay: Duration::from_millis(10), ..TestHandler::default() });
    let mut active = start();
    for _ in 0..3 {
        active.wait_status(None).await?;
        let standby = start();
        standby.wait_status(None).await?;
        tokio::time::sleep(Duration::from_millis(50)).await;
        active = standby;
    }
    env.wait_number("select count(*) from handled", 60).await?;
    assert_eq!(env.handled("o").await?, (1..=60).collect::<Vec<_>>());
    Ok(())
}
