//! Failed messages are retried or parked, without being lost or blocking other messages.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use postrider_inbox::consumer::Retry;
use testenv::consumer::{Delivery, Value};

use super::fixture::{TestEnv, TestHandler, message, sequenced};

const FAILED: &str = "select coalesce(
    (select attempts from postrider.inbox where status = 'failed' and message_id = 'E-1'), 0)::bigint";

fn check_parked(parked: &Delivery, reason: &str, error: &str, attempts: i32) -> Result<()> {
    assert_eq!(parked.text("inbox_parked_reason"), Some(reason));
    assert_eq!(parked.text("inbox_parked_error"), Some(error));
    assert_eq!(parked.headers.get("inbox_parked_attempts"), Some(&Value::Int(attempts)));
    let Some(Value::Timestamp(since)) = parked.headers.get("inbox_parked_first_failure") else {
        anyhow::bail!("the inbox_parked_first_failure header is missing")
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).context("read the clock")?.as_secs();
    assert!((now - 600..=now + 600).contains(since), "{since}");
    Ok(())
}

#[tokio::test]
async fn attempts_are_counted_across_restarts() -> Result<()> {
    let mut env = TestEnv::new("loop exhausted").await?;
    env.settings.attempts = 4;
    env.publish(vec![message("E-1", "never")]).await?;
    // A long backoff lets the test kill the first consumer after exactly one failure.
    let fast = env.settings.retry;
    env.settings.retry = Retry { first: Duration::from_secs(3600), max: Duration::from_secs(3600), ..fast };
    let running = env.run(TestHandler::default());
    env.wait_number(FAILED, 1).await?;
    drop(running);
    env.settings.retry = fast;
    let running = env.run(TestHandler::default());
    check_parked(&env.parked().await?, "exhausted", "no paper", 4)?;
    let counts = running.stop().await?;
    assert_eq!((counts.retries, counts.parked, counts.handled), (2, 1, 0));
    assert_eq!(env.number("select count(*) from handled").await?, 0);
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
    let parked = env.parked().await?;
    assert_eq!((parked.message_id(), parked.text("inbox_parked_reason")), ("E-unique", Some("exhausted")));
    let counts = running.stop().await?;
    assert_eq!(counts.unique_violations, u64::from(env.settings.attempts));
    assert_eq!((counts.handled, counts.parked), (3, 1));
    let slow = "select attempts::bigint from postrider.inbox where message_id = 'E-slow'
        and status = 'completed'";
    assert_eq!(env.number(slow).await?, 2);
    Ok(())
}

#[tokio::test]
async fn message_is_not_acknowledged_when_parking_fails() -> Result<()> {
    let env = TestEnv::without_parking("loop no parking").await?;
    env.publish(vec![message("E-1", "poison"), message("E-2", "good")]).await?;
    let running = env.run(TestHandler::default());
    env.wait_number(FAILED, 1).await?;
    env.wait_number("select count(*) from handled", 1).await?;
    assert_eq!(running.stop().await?.parked, 0);
    assert_eq!(env.queue.left().await?, 1);
    env.open_parking().await?;
    let running = env.run(TestHandler::default());
    let parked = env.parked().await?;
    check_parked(&parked, "poison", "it cannot be read", 2)?;
    running.stop().await?;
    assert_eq!(env.queue.left().await?, 0);
    Ok(())
}

#[tokio::test]
async fn hold_limit_requeues_messages_in_order() -> Result<()> {
    let mut env = TestEnv::new("loop hold").await?;
    env.settings.retry =
        Retry { first: Duration::from_secs(3600), max: Duration::from_secs(3600), jitter: 0.0 };
    env.settings.hold_limit = Duration::from_secs(1);
    env.settings.attempts = 3;
    env.publish((1..=3).map(|seq| sequenced("o1", seq, if seq == 1 { "twice" } else { "good" })).collect())
        .await?;
    // The backoff is an hour, so only a requeue can cause the next attempt.
    let running = env.run(TestHandler::default());
    env.wait_number("select count(*) from handled", 3).await?;
    running.stop().await?;
    assert_eq!(env.handled("o1").await?, [1, 2, 3]);
    assert_eq!(env.queue.left().await?, 0);
    Ok(())
}
