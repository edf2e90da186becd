//! When the relay falls back to protocol 1, and when it returns.

use std::time::Duration;

use anyhow::Result;
use testenv::consumer::Consumer;

use super::{
    PAUSED, REPLACED, RESUMED, TOO_MANY, bulk, catch_up, events, setup_alone, wait_replacements,
    wait_streamed,
};
use crate::support::{LIMIT, observe_for};

#[tokio::test]
async fn an_overflow_falls_back_before_the_commit_and_returns_only_after_it() -> Result<()> {
    let (_server, env) = setup_alone("early fallback").await?;
    let (mut relay, consumer) = (env.start_relay().await?, Consumer::start(&env.queue).await?);
    let job = env.sql().await?;
    job.batch_execute(&format!("begin; {} {}", events(TOO_MANY, "large"), bulk(1000))).await?;
    env.write_event().await?;
    wait_replacements(&relay, 1).await?;
    consumer.wait_distinct(1, LIMIT).await?;
    // Without the open transaction, the relay would return after five seconds.
    observe_for(Duration::from_secs(7)).await;
    assert_eq!(relay.count_lines(REPLACED), 1, "{}", relay.log_text());
    job.batch_execute("commit").await?;
    consumer.wait_distinct(TOO_MANY + 1, LIMIT).await?;
    relay.wait_log(RESUMED, LIMIT).await?;
    assert_eq!((consumer.count(), relay.count_lines(PAUSED)), (TOO_MANY + 1, 1), "{}", relay.log_text());
    relay.expect_drain().await
}

#[tokio::test]
async fn savepoints_cause_no_fallback_after_the_sql_connection_was_lost() -> Result<()> {
    let (_server, env) = setup_alone("lost connection").await?;
    let (mut relay, job) = (env.start_relay().await?, env.sql().await?);
    let terminate = "select pg_terminate_backend(pid, 60000) from pg_stat_activity
        where datname = current_database() and usename = 'RELAY_ROLE' and backend_type = 'client backend'";
    let (lost, kept, rows) = (events(1, "lost"), events(1, "kept"), bulk(2000));
    for is_replaced in [true, false] {
        job.batch_execute(&format!("begin; savepoint s; {lost} {rows}")).await?;
        catch_up(&env, env.name()).await?;
        env.execute(terminate).await?;
        if is_replaced {
            catch_up(&env, env.name()).await?;
        }
        job.batch_execute(&format!("rollback to s; {kept} {rows} commit")).await?;
        assert_eq!(env.next_message().await?.routing_key, "order.kept");
    }
    wait_streamed(&env, 2).await?;
    assert_eq!(relay.count_lines(PAUSED), 0, "{}", relay.log_text());
    relay.expect_drain().await
}
