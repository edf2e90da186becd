//! Connections that go silent during a statement of the handler.

use std::time::Duration;

use anyhow::Result;
use postrider_inbox::Inbox;
use postrider_inbox::consumer::{Consumer, Urls};
use testenv::{Link, Protocol};

use super::fixture::{Running, TestEnv, TestHandler, message};

pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

/// The message must be handled once. Returns the number of its failures, which `handle_limit` would cause.
pub(super) async fn recovers_from_silence(
    env: &TestEnv,
    link: &Link,
    running: Running,
    lingers: bool,
) -> Result<u64> {
    let blocker = env.scope.connect().await?;
    blocker.batch_execute("begin; lock handled").await?;
    env.publish(vec![message("E-1", "good")]).await?;
    let waiting = "select count(*) from pg_stat_activity where datname = current_database() and wait_event = 'relation'";
    env.wait_number(waiting, 1).await?;
    link.silence(lingers);
    blocker.batch_execute("commit").await?;
    env.wait_number("select count(*) from handled", 1).await?;
    running.wait_status(None).await?;
    Ok(running.stop().await?.retries)
}

#[tokio::test]
async fn a_silent_connection_is_told_from_a_slow_handler() -> Result<()> {
    let start = |env: &TestEnv, urls, handler| {
        Running::start(
            Consumer::new(env.settings.clone(), Inbox::new("worker"), urls, handler)
                .database_timeout(TIMEOUT),
        )
    };
    let silent = async |lingers| {
        let env = TestEnv::new("loop silence").await?;
        let link = Link::start(env.scope.addresses().postgres_port, Protocol::Postgres)?;
        // This role cannot see what the login's sessions are doing.
        env.sql.batch_execute("grant all on handled to postrider_consumer").await?;
        let database = format!("{}?options=-crole%3Dpostrider_consumer", link.through(&env.urls.database));
        let urls = Urls { database, ..env.urls.clone() };
        recovers_from_silence(&env, &link, start(&env, urls, TestHandler::default()), lingers).await
    };
    let slow = async {
        let env = TestEnv::new("loop slow").await?;
        env.publish(vec![message("E-1", "good")]).await?;
        // Two heartbeats follow the timeout.
        let delay = TIMEOUT + Duration::from_secs(7);
        let _running = start(&env, env.urls.clone(), TestHandler { delay, ..TestHandler::default() });
        env.wait_number("select coalesce(max(ordinal), 0) from handled", 1).await
    };
    assert_eq!(tokio::try_join!(silent(false), silent(true), slow)?, (0, 0, ()));
    Ok(())
}

/// A busy pooler can queue any request, including BEGIN.
#[tokio::test]
async fn a_late_answer_within_the_timeout_is_no_outage() -> Result<()> {
    let env = TestEnv::new("loop queued").await?;
    let link = Link::start(env.scope.addresses().postgres_port, Protocol::Postgres)?;
    let urls = Urls { database: link.through(&env.urls.database), ..env.urls.clone() };
    let running = env.run_as(Inbox::new("worker"), urls, TestHandler::default());
    running.wait_status(None).await?;
    link.stall();
    env.publish(vec![message("E-1", "good")]).await?;
    tokio::time::sleep(Duration::from_secs(7)).await;
    assert_eq!(running.health.status().reason(), None);
    link.resume();
    env.wait_number("select count(*) from handled", 1).await
}
