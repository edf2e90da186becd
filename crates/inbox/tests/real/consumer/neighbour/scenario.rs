//! Handlers that cancel their statements, and a neighbour in the pool. This file is compiled for each version of sqlx.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::FutureExt as _;
use postrider_inbox::consumer::{Event, HandleError};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::sqlx::postgres::PgPoolOptions;
use super::sqlx::{self, Acquire as _, Executor as _, PgPool, PgTransaction, Row as _};
use super::{HandleSqlx, consumer};
use crate::consumer::fixture::{LIMIT, Running, TestEnv, message, sequenced};

const TABLES: &str =
    "create table requests (at timestamptz default now()); create table stock as select 0 as count";
const RESERVE: &str = "update stock set count = count + 1";
const HANDLED: &str = "select count(*) from handled";
const UNFINISHED: &str =
    "select coalesce(json_agg(i)::text, 'none that the inbox knows') from postrider.inbox i
    where message_id not in (select id from handled)";
const STEP_LIMIT: Duration = Duration::from_millis(20);

/// The type of a message selects what its first two attempts do.
#[derive(Default)]
struct Handler {
    attempts: Mutex<HashMap<String, u32>>,
    has_lock: Notify,
    may_continue: Notify,
}

impl HandleSqlx for Handler {
    async fn handle(&self, event: &Event, transaction: &mut PgTransaction<'_>) -> Result<(), HandleError> {
        let attempt = {
            let mut attempts = self.attempts.lock().expect("the mutex is not poisoned");
            *attempts.entry(event.message_id.clone()).and_modify(|count| *count += 1).or_insert(1)
        };
        transaction
            .execute(sqlx::query("insert into handled (id) values ($1)").bind(&event.message_id))
            .await?;
        match event.event_type.as_str() {
            _ if attempt > 2 => {}
            "two steps" => {
                let first = timeout(STEP_LIMIT, reserve(transaction)).await;
                let second = timeout(STEP_LIMIT, reserve(transaction)).await;
                first.and(second).map_err(HandleError::transient)??;
            }
            "random" => {
                let steps = async {
                    reserve(transaction).await?;
                    reserve(transaction).await
                };
                // Some handlers regard their steps as optional.
                if timeout(STEP_LIMIT, cancel_at_random(steps)).await.is_err() || fastrand::bool() {
                    return Err(HandleError::transient("a step was cancelled"));
                }
            }
            // sqlx rolls back to the savepoint, but does not release it.
            "undone step" => transaction.begin().await?.rollback().await?,
            // sqlx rolls back to the savepoint that it has just released, or to an earlier one of the same name.
            "cancelled commit" => drop(transaction.begin().await?.commit().now_or_never()),
            "cancelled begin" if attempt == 1 => {
                transaction.execute(RESERVE).await?;
                self.has_lock.notify_one();
                self.may_continue.notified().await;
                // The savepoint has to wait for this statement, so it is not ready at the first poll.
                drop(transaction.execute("select pg_sleep(0.1)").now_or_never());
                drop(transaction.begin().now_or_never());
                return Err(HandleError::transient("a step was cancelled"));
            }
            "write outside" => {
                drop(transaction.execute("select 1 / 0").await);
                drop(transaction.begin().await);
                // sqlx 0.9 reports the failure of its own rollback for the next statement.
                drop(transaction.execute("select").await);
                transaction.execute(RESERVE).await?;
            }
            "conflict" => {
                let conflict = transaction.execute("do $$ begin raise serialization_failure; end $$").await;
                conflict.context("reserve the stock")?;
            }
            _ => {}
        }
        Ok(())
    }
}

async fn reserve(transaction: &mut PgTransaction<'_>) -> Result<(), sqlx::Error> {
    let mut step = transaction.begin().await?;
    step.execute(RESERVE).await?;
    step.commit().await
}

/// Drops a future at one of its first waits. A timer is too coarse to hit all of them.
async fn cancel_at_random(future: impl Future) {
    let (mut future, mut waits) = (pin!(future), fastrand::u8(1..8));
    poll_fn(|context| {
        waits -= 1;
        if future.as_mut().poll(context).is_ready() || waits == 0 { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

async fn prepare(test: &str, connections: u32) -> Result<(TestEnv, PgPool)> {
    let mut env = TestEnv::new(test).await?;
    env.settings.workers = 4;
    env.sql.batch_execute(TABLES).await?;
    let pool = PgPoolOptions::new().max_connections(connections).connect(env.sqlx_url().await?).await?;
    Ok((env, pool))
}

/// Runs `test` while an application writes through the pool. It must get only clean connections, and lose no write.
async fn with_neighbour(env: &TestEnv, pool: &PgPool, test: impl Future<Output = Result<()>>) -> Result<()> {
    let is_done = AtomicBool::new(false);
    let write = async {
        let mut acknowledged = 0;
        while acknowledged == 0 || !is_done.load(Ordering::Relaxed) {
            // The two times are equal only in the first statement of a transaction.
            let row =
                pool.fetch_one("insert into requests default values returning now() = statement_timestamp()");
            let is_clean: bool = row.await?.try_get(0)?;
            ensure!(is_clean, "the pool has lent a connection inside a transaction");
            acknowledged += 1;
            sleep(Duration::from_millis(2)).await;
        }
        Ok(acknowledged)
    };
    let test = async { test.await.inspect(|()| is_done.store(true, Ordering::Relaxed)) };
    let (acknowledged, ()) = tokio::try_join!(write, test)?;
    assert_eq!(env.number("select count(*) from requests").await?, acknowledged);
    Ok(())
}

#[tokio::test]
async fn steps_that_time_out_behind_a_lock_are_retried() -> Result<()> {
    let (env, pool) = prepare("neighbour steps", 1).await?;
    let blocker = env.scope.connect().await?;
    blocker.batch_execute("begin; select from stock for update").await?;
    let test = async {
        for (round, batch_size) in [(1, 1), (2, 4)] {
            env.publish((1..=2).map(|seq| sequenced(&round.to_string(), seq, "two steps")).collect()).await?;
            let running =
                Running::start(consumer(&env, &pool, Handler::default()).batches(batch_size, STEP_LIMIT));
            running.wait("both messages", |counts| counts.handled + counts.stopped == 2).await?;
            assert_eq!(running.stop().await?.stopped, 0);
            assert_eq!(env.number(HANDLED).await?, 2 * round);
        }
        Ok(())
    };
    with_neighbour(&env, &pool, test).await
}

#[tokio::test]
async fn handlers_that_are_cancelled_at_random_take_effect_once() -> Result<()> {
    const MESSAGES: i64 = 60;
    let (env, pool) = prepare("neighbour random", 4).await?;
    env.publish((0..MESSAGES).map(|number| message(&format!("E-{number}"), "random")).collect()).await?;
    let handler = Arc::new(Handler::default());
    let test = async {
        // Dropping a consumer cancels its handlers, and the library's own statements.
        for batch_size in [4, 1, 4] {
            let running =
                Running::start(consumer(&env, &pool, Arc::clone(&handler)).batches(batch_size, STEP_LIMIT));
            running.wait_status(None).await?;
            sleep(Duration::from_millis(fastrand::u64(..300))).await;
        }
        let running = Running::start(consumer(&env, &pool, Arc::clone(&handler)));
        let waited = env.wait_number("select count(distinct id) from handled", MESSAGES).await;
        let unfinished: String = env.sql.query_one(UNFINISHED, &[]).await?.get(0);
        waited.with_context(|| {
            format!("{:?}, and these messages had no effect: {unfinished}", running.counts())
        })?;
        running.stop().await.map(drop)
    };
    with_neighbour(&env, &pool, test).await?;
    assert_eq!(env.number(HANDLED).await?, MESSAGES);
    Ok(())
}

/// The loop keeps the transaction open while it asks the server about it. That question must not wait for the pool.
#[tokio::test]
async fn a_cancelled_nested_begin_frees_its_locks_although_the_pool_is_busy() -> Result<()> {
    let (env, pool) = prepare("neighbour locks", 1).await?;
    env.publish(vec![message("E-1", "cancelled begin")]).await?;
    let handler = Arc::new(Handler::default());
    let running = Running::start(consumer(&env, &pool, Arc::clone(&handler)));
    timeout(LIMIT, handler.has_lock.notified()).await?;
    // The first poll puts the application in the pool's queue. It gives up the lock before the loop's deadline.
    let mut write = pool.execute("set local lock_timeout = '20s'; update stock set count = count + 1");
    assert!(write.as_mut().now_or_never().is_none());
    handler.may_continue.notify_one();
    write.await?;
    running.wait("the retry", |counts| counts.handled == 1).await?;
    assert_eq!(env.number("select count::bigint from stock").await?, 1);
    Ok(())
}

#[tokio::test]
async fn a_cancelled_nested_commit_loses_no_message_of_its_batch() -> Result<()> {
    let (env, pool) = prepare("neighbour savepoint", 2).await?;
    env.publish(["undone step", "good", "cancelled commit"].map(|kind| message(kind, kind)).into()).await?;
    let running = Running::start(consumer(&env, &pool, Handler::default()).batches(3, LIMIT));
    running.wait("all messages", |counts| counts.handled + counts.stopped == 3).await?;
    assert_eq!(env.number(HANDLED).await?, 3);
    Ok(())
}

#[tokio::test]
async fn a_write_after_the_rollback_is_not_repeated() -> Result<()> {
    let (env, pool) = prepare("neighbour outside", 2).await?;
    env.publish(vec![message("E-1", "write outside")]).await?;
    let running = Running::start(consumer(&env, &pool, Handler::default()));
    with_neighbour(&env, &pool, running.wait("the message to stop", |counts| counts.stopped == 1)).await?;
    assert_eq!(env.number("select count::bigint from stock").await?, 1);
    Ok(())
}

#[tokio::test]
async fn a_conflict_inside_anyhow_costs_no_attempt() -> Result<()> {
    let (env, pool) = prepare("neighbour conflict", 2).await?;
    env.publish(vec![message("E-1", "conflict")]).await?;
    let running = Running::start(consumer(&env, &pool, Handler::default()).retry_for(Duration::ZERO));
    running.wait("the message", |counts| counts.handled + counts.stopped == 1).await?;
    assert_eq!(running.stop().await?.handled, 1);
    Ok(())
}

#[tokio::test]
async fn sound_messages_cause_no_rollbacks() -> Result<()> {
    let (env, pool) = prepare("neighbour rollbacks", 4).await?;
    env.publish((0..50).map(|number| message(&format!("E-{number}"), "good")).collect()).await?;
    let running = Running::start(consumer(&env, &pool, Handler::default()));
    env.wait_number(HANDLED, 50).await?;
    running.stop().await?;
    // A session reports its statistics before it ends.
    pool.close().await;
    let sessions = "select count(*) from pg_stat_activity where datname = current_database()";
    env.wait_number(&format!("{sessions} and backend_type = 'client backend'"), 1).await?;
    let rollbacks =
        env.number("select xact_rollback from pg_stat_database where datname = current_database()").await?;
    assert!(rollbacks < 10, "{rollbacks} rollbacks, although only the checks at the start need one");
    Ok(())
}
