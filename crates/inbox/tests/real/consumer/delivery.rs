//! The two ways to end a consumer: a graceful shutdown, and dropping its future.

use std::time::Duration;

use anyhow::Result;
use testenv::consumer::{Queue, QueueKind, Value};

use super::fixture::{TestEnv, TestHandler, message, sequenced};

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
