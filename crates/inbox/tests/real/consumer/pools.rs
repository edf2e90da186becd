//! The consumer as a guest in the application's sqlx pool.

use std::time::Duration;

use anyhow::Result;
use postrider_inbox::Inbox;
use postrider_inbox::consumer::{Consumer, Event, HandleError, HandleSqlx};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Acquire as _, Executor as _, PgPool, Postgres, Transaction};
use testenv::{Link, Protocol, Sql};

use super::fixture::{Running, TestEnv, message, sequenced};
use super::silence::{TIMEOUT, recovers_from_silence};

struct Handler;

impl HandleSqlx for Handler {
    async fn handle(
        &self,
        event: &Event,
        transaction: &mut Transaction<'_, Postgres>,
    ) -> Result<(), HandleError> {
        let insert = sqlx::query("insert into handled (id, aggregate, seq) values ($1, $2, $3)");
        transaction
            .execute(insert.bind(&event.message_id).bind(&event.aggregate_id).bind(event.aggregate_seq))
            .await?;
        match event.event_type.as_str() {
            "good" => {}
            // Two heartbeats follow the timeout.
            "slow" => tokio::time::sleep(TIMEOUT + Duration::from_secs(7)).await,
            "leak" => std::mem::forget(transaction.begin().await?),
            "unique" => {
                let inserted = transaction.execute("insert into once values ('taken')").await;
                inserted.map_err(|error| HandleError::poison(anyhow::Error::from(error)))?;
            }
            statement => drop(transaction.execute(statement).await),
        }
        Ok(())
    }
}

fn consumer(env: &TestEnv, pool: &PgPool) -> Consumer<PgPool, Handler> {
    Consumer::with_pool(env.settings.clone(), Inbox::new("worker"), &env.urls.broker, pool.clone(), Handler)
}

#[tokio::test]
async fn a_handler_cannot_break_the_transaction_or_the_pool() -> Result<()> {
    let mut env = TestEnv::new("pool handlers").await?;
    env.settings.check_sequence = true;
    let pool = PgPoolOptions::new().max_connections(1).connect(env.sqlx_url().await?).await?;
    let kinds = ["good", "commit", "good", "rollback", "select 1 / 0", "unique", "leak", "good"];
    for (round, batch_size) in [(1, 1), (2, 4)] {
        let messages = kinds.iter().enumerate().map(|(n, kind)| sequenced(&format!("{round}.{n}"), 1, kind));
        env.publish(messages.collect()).await?;
        let running = Running::start(
            consumer(&env, &pool).retry_for(Duration::ZERO).batches(batch_size, Duration::from_millis(100)),
        );
        running.wait("all messages", |counts| counts.handled + counts.stopped == 8).await?;
        let counts = running.stop().await?;
        assert_eq!((counts.handled, counts.unique_violations), (4, 1));
        assert_eq!(env.number("select count(*) from handled").await?, 4 * round);
    }
    pool.begin().await?.commit().await?;
    Ok(())
}

#[tokio::test]
async fn one_connection_serves_a_slow_handler_and_keeps_its_settings() -> Result<()> {
    let env = TestEnv::new("pool of one").await?;
    let pool = PgPoolOptions::new().max_connections(1).connect(env.sqlx_url().await?).await?;
    pool.execute("set statement_timeout = '77s'").await?;
    env.publish(vec![message("E-1", "slow")]).await?;
    let running = Running::start(consumer(&env, &pool).database_timeout(TIMEOUT));
    running.wait("the message", |counts| counts.handled == 1).await?;
    assert_eq!(env.number("select ordinal from handled").await?, 1, "the handler has run once");
    let changed = "select string_agg(name || '=' || setting, ' ') from pg_settings where source = 'session'";
    assert_eq!(sqlx::query_scalar::<_, String>(changed).fetch_one(&pool).await?, "statement_timeout=77000");
    Ok(())
}

#[tokio::test]
async fn a_pool_of_silent_connections_is_replaced() -> Result<()> {
    let check = async |lingers| {
        let mut env = TestEnv::new("pool silence").await?;
        if lingers {
            // An idle session is no evidence, because sqlx does not show whether the handler is waiting for it.
            env.settings.handle_limit = 3 * TIMEOUT;
        }
        let link = Link::start(env.scope.addresses().postgres_port, Protocol::Postgres)?;
        let pool =
            PgPoolOptions::new().min_connections(4).connect(&link.through(env.sqlx_url().await?)).await?;
        let running = Running::start(consumer(&env, &pool).database_timeout(TIMEOUT));
        recovers_from_silence(&env, &link, running, lingers).await
    };
    let (after_end, after_lingering) = tokio::try_join!(check(false), check(true))?;
    assert!(after_end == 0 && after_lingering <= 1, "{after_end} and {after_lingering} failures");
    Ok(())
}

#[tokio::test]
async fn slow_handlers_finish_after_one_has_lost_its_session() -> Result<()> {
    let env = TestEnv::new("pool slow pair").await?;
    let pool = PgPool::connect(env.sqlx_url().await?).await?;
    env.publish(vec![message("E-1", "slow"), message("E-2", "slow")]).await?;
    let _running = Running::start(consumer(&env, &pool).database_timeout(TIMEOUT));
    let handlers =
        "from pg_stat_activity where datname = current_database() and query like 'insert into handled%'";
    env.wait_number(&format!("select count(*) {handlers}"), 2).await?;
    env.sql.batch_execute(&format!("select pg_terminate_backend(min(pid)) {handlers}")).await?;
    env.wait_number("select count(*) from handled", 2).await
}

/// Lets the consumer handle two messages while a heartbeat waits for a lock. Returns the session that holds the lock
/// and the process id of the heartbeat's session.
async fn leave_a_heartbeat_waiting(env: &TestEnv, running: &Running) -> Result<(Sql, i64)> {
    running.wait_status(None).await?;
    let blocker = env.scope.connect().await?;
    blocker.batch_execute("begin; lock postrider.inbox_suspect; savepoint handler; lock handled").await?;
    env.publish(vec![sequenced("o", 1, "good"), sequenced("o", 2, "good")]).await?;
    let heartbeats = "from pg_stat_activity
        where datname = current_database() and wait_event_type = 'Lock' and query like '%inbox_heartbeat%'";
    env.wait_number(&format!("select count(*) {heartbeats}"), 1).await?;
    let backend = env.number(&format!("select pid::bigint {heartbeats}")).await?;
    blocker.batch_execute("rollback to handler").await?;
    running.wait("both messages", |counts| counts.handled == 2).await?;
    Ok((blocker, backend))
}

/// If the connection were closed, opening a new one would delay the next attempt. That attempt could then be slow
/// enough to need a heartbeat too, and the consumer would never regain its speed.
#[tokio::test]
async fn a_heartbeat_that_outlasts_its_attempt_keeps_its_connection() -> Result<()> {
    let env = TestEnv::new("pool late heartbeat").await?;
    let pool = PgPool::connect(env.sqlx_url().await?).await?;
    let running = Running::start(consumer(&env, &pool));
    let (blocker, backend) = leave_a_heartbeat_waiting(&env, &running).await?;
    blocker.batch_execute("commit").await?;
    let session = format!("select count(*) from pg_stat_activity where pid = {backend}");
    env.wait_number(&format!("{session} and state <> 'idle'"), 0).await?;
    assert_eq!(env.number(&session).await?, 1, "the heartbeat's connection was closed");
    Ok(())
}

#[tokio::test]
async fn a_failed_heartbeat_does_not_change_the_status() -> Result<()> {
    let env = TestEnv::new("pool failed heartbeat").await?;
    let pool = PgPool::connect(env.sqlx_url().await?).await?;
    let running = Running::start(consumer(&env, &pool).database_timeout(TIMEOUT));
    let _blocker = leave_a_heartbeat_waiting(&env, &running).await?;
    for _ in 0..60 {
        tokio::time::sleep(TIMEOUT / 50).await;
        assert_eq!(running.health.status().reason(), None);
    }
    Ok(())
}
