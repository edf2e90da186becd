//! The hold limit, extreme settings and oversized headers must not hang the consumer or lose messages.

use std::time::Duration;

use anyhow::Result;
use postrider_inbox::Inbox;
use postrider_inbox::consumer::{Retry, Settings};
use testenv::consumer::Value;
use testenv::eventually;

use super::fixture::{LIMIT, TestEnv, TestHandler, message};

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

#[tokio::test]
async fn requeue_does_not_cancel_a_running_handler() -> Result<()> {
    let mut env = TestEnv::new("loop hold work").await?;
    env.settings.workers = 1;
    env.settings.hold_limit = Duration::from_secs(1);
    env.settings.drain_limit = Duration::from_millis(100);
    env.publish((0..2).map(|n| message(&format!("E-{n}"), "good")).collect()).await?;
    let running = env.run(TestHandler { delay: Duration::from_secs(3), ..TestHandler::default() });
    env.wait_number("select count(*) from handled", 2).await?;
    running.stop().await?;
    assert_eq!(env.queue.left().await?, 0);
    Ok(())
}

#[tokio::test]
async fn shutdown_during_a_requeue_respects_the_drain_limit() -> Result<()> {
    let mut env = TestEnv::new("loop hold stop").await?;
    env.settings.workers = 1;
    env.settings.hold_limit = Duration::from_secs(1);
    env.settings.handle_limit = Duration::from_secs(3600);
    env.settings.drain_limit = Duration::from_millis(100);
    env.publish((0..2).map(|n| message(&format!("E-{n}"), "slow")).collect()).await?;
    let running = env.run(TestHandler { delay: Duration::from_secs(3600), ..TestHandler::default() });
    running.wait("a handler to start", |counts| counts.in_progress == 1).await?;
    // After the hold limit, the consumer waits for that handler before it requeues the other message.
    tokio::time::sleep(Duration::from_secs(2)).await;
    running.stop().await?;
    assert_eq!(env.queue.left().await?, 2);
    Ok(())
}

#[tokio::test]
async fn zero_and_maximum_settings_work() -> Result<()> {
    let mut env = TestEnv::new("loop extremes").await?;
    for (round, duration) in [(0, Duration::ZERO), (1, Duration::MAX)] {
        env.settings = Settings {
            prefetch: 0,
            workers: 0,
            attempts: 0,
            retry: Retry { first: duration, max: duration, jitter: f64::INFINITY },
            check_sequence: true,
            handle_limit: Duration::MAX,
            hold_limit: duration,
            drain_limit: duration,
            ..env.settings
        };
        let id = format!("E-{round}");
        env.publish(vec![message(&id, "twice"), message(&format!("{id}-good"), "good")]).await?;
        let running = env.run_without_retries(TestHandler::default());
        assert_eq!(env.stopped(&id).await?, "failed: no paper");
        env.wait_number("select count(*) from handled", round + 1).await?;
        running.stop().await?;
        assert_eq!(env.queue.left().await?, 0);
    }
    Ok(())
}

#[tokio::test]
async fn empty_consumer_name_stops_nothing() -> Result<()> {
    let env = TestEnv::new("loop no name").await?;
    env.publish(vec![message("E-1", "good")]).await?;
    let running = env.run_as(Inbox::new(""), env.urls.clone(), TestHandler::default());
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(running.stop().await?.stopped, 0);
    assert_eq!(env.queue.left().await?, 1);
    Ok(())
}

#[tokio::test]
async fn message_whose_headers_fill_a_frame_is_deferred_and_handled() -> Result<()> {
    let env = TestEnv::new("loop large headers").await?;
    let mut outgoing = message("E-1", "panic");
    // The maximum frame size is 131,072 bytes.
    outgoing.headers = vec![("large".to_owned(), Value::Text("x".repeat(131_000)))];
    env.publish(vec![outgoing]).await?;
    let running = env.run(TestHandler::default());
    env.wait_number("select count(*) from handled", 1).await?;
    assert_eq!(running.stop().await?.retries, 1);
    Ok(())
}

#[tokio::test]
async fn frozen_startup_probe_does_not_block_other_consumers() -> Result<()> {
    let env = TestEnv::new("loop frozen look").await?;
    env.publish(vec![message("E-1", "good")]).await?;
    // At startup a consumer makes a probe claim and rolls it back. This trigger freezes it between the two.
    let trigger = "create function freeze_probe() returns trigger language plpgsql as
            $$ begin perform pg_advisory_xact_lock_shared(7); return new; end $$;
        create trigger freeze_probe after insert on postrider.inbox for each row
            when (new.message_id like 'postrider-inbox:%') execute function freeze_probe()";
    env.sql.batch_execute(trigger).await?;
    env.sql.batch_execute("begin; select pg_advisory_xact_lock(7)").await?;
    let frozen = env.run(TestHandler::default());
    let waits = "select count(*) from pg_locks where locktype = 'advisory' and not granted
        and database = (select oid from pg_database where datname = current_database())";
    let observer = env.scope.connect().await?;
    eventually("the first probe to block", LIMIT, async || {
        Ok((observer.query_one(waits, &[]).await?.get::<_, i64>(0) == 1).then_some(()))
    })
    .await?;
    let other = env.run(TestHandler::default());
    eventually("the second probe to reach the trigger", LIMIT, async || {
        Ok((observer.query_one(waits, &[]).await?.get::<_, i64>(0) == 2).then_some(()))
    })
    .await?;
    env.sql.batch_execute("commit").await?;
    other.wait("it to be handled", |counts| counts.handled + frozen.counts().handled == 1).await?;
    frozen.stop().await?;
    other.stop().await?;
    Ok(())
}
