//! Failed messages are retried or stopped, without being lost or blocking other messages.

use std::time::Duration;

use anyhow::Result;
use postrider_inbox::consumer::Retry;

use super::fixture::{TestEnv, TestHandler, message};

#[tokio::test]
async fn one_worker_retries_a_message_without_an_aggregate_in_place_and_then_defers_it() -> Result<()> {
    let mut env = TestEnv::new("loop in place").await?;
    (env.settings.workers, env.settings.attempts) = (1, 4);
    env.publish(vec![
        message("E-1", "twice"),
        message("E-2", "good"),
        message("E-3", "never"),
        message("E-4", "good"),
    ])
    .await?;
    let running = env.run_without_retries(TestHandler::default());
    env.wait_number("select count(*) from handled", 3).await?;
    env.wait_deferred("E-3 stopped failed").await?;
    assert_eq!(running.stop().await?.retries, 2 + 3);
    let order = env.sql.query_one("select string_agg(id, ' ' order by ordinal) from handled", &[]).await?;
    assert_eq!(order.get::<_, &str>(0), "E-1 E-2 E-4");
    Ok(())
}

#[tokio::test]
async fn panic_timeout_and_unique_violation_affect_only_their_message() -> Result<()> {
    let mut env = TestEnv::new("loop panic").await?;
    env.settings.handle_limit = Duration::from_secs(2);
    env.publish(vec![
        message("E-panic", "panic"),
        message("E-slow", "slow"),
        message("E-unique", "unique"),
        message("E-good", "good"),
    ])
    .await?;
    let running = env.run(TestHandler::default());
    for id in ["E-panic", "E-slow", "E-good"] {
        env.wait_number(&format!("select count(*) from handled where id = '{id}'"), 1).await?;
    }
    env.wait_deferred("E-unique retrying failed").await?;
    let counts = running.stop().await?;
    assert!(counts.unique_violations > 0 && counts.handled == 3 && counts.stopped == 0, "{counts:?}");
    Ok(())
}

#[tokio::test]
async fn hold_limit_requeues_messages_in_order() -> Result<()> {
    let mut env = TestEnv::new("loop hold").await?;
    env.settings.retry =
        Retry { first: Duration::from_secs(3600), max: Duration::from_secs(3600), jitter: 0.0 };
    env.settings.hold_limit = Duration::from_secs(1);
    env.settings.workers = 1;
    env.publish(vec![message("E-1", "twice"), message("E-2", "good"), message("E-3", "good")]).await?;
    // The backoff is an hour, so only a requeue can cause the next attempt.
    let running = env.run(TestHandler::default());
    env.wait_number("select count(*) from handled", 3).await?;
    running.stop().await?;
    let order = env.sql.query_one("select string_agg(id, ' ' order by ordinal) from handled", &[]).await?;
    assert_eq!(order.get::<_, &str>(0), "E-1 E-2 E-3");
    assert_eq!(env.queue.left().await?, 0);
    Ok(())
}
