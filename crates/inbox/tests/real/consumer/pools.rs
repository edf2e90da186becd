//! The consumer as a guest in the application's sqlx pool.

use std::time::Duration;

use anyhow::Result;
use postrider_inbox::Inbox;
use postrider_inbox::consumer::{Consumer, Event, HandleError, HandleSqlx};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Acquire as _, Executor as _, PgPool, Postgres, Transaction};
use testenv::{Link, Protocol};

use super::fixture::{Running, TestEnv, message, sequenced};

/// The shortest `database_timeout`.
const TIMEOUT: Duration = Duration::from_secs(5);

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
            "slow" => tokio::time::sleep(TIMEOUT + Duration::from_secs(2)).await,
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

/// The connections go silent during a statement of the handler, and the server keeps their sessions.
#[tokio::test]
async fn a_pool_of_silent_connections_is_replaced() -> Result<()> {
    let mut env = TestEnv::new("pool silence").await?;
    env.settings.handle_limit = TIMEOUT;
    let link = Link::start(env.scope.addresses().postgres_port, Protocol::Postgres)?;
    let pool = PgPoolOptions::new().min_connections(4).connect(&link.through(env.sqlx_url().await?)).await?;
    let running = Running::start(consumer(&env, &pool).database_timeout(TIMEOUT));
    let blocker = env.scope.connect().await?;
    blocker.batch_execute("begin; lock handled").await?;
    env.publish(vec![message("E-1", "good")]).await?;
    let waiting = "select count(*) from pg_stat_activity where datname = current_database() and wait_event = 'relation'";
    env.wait_number(waiting, 1).await?;
    link.silence(true);
    blocker.batch_execute("commit").await?;
    env.wait_number("select count(*) from handled", 1).await?;
    running.wait_status(None).await?;
    let failures = running.stop().await?.retries;
    assert!(failures <= 1, "{failures} failures");
    Ok(())
}
