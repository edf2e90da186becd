//! Misbehaving handlers and unstorable values must neither lose a message nor block it forever.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use anyhow::Result;
use postrider_inbox::Inbox;
use postrider_inbox::consumer::{BoxError, Connect, Consumer, Database, Event, Handle, HandleError, Urls};
use testenv::Sql;
use tokio::time::timeout;
use tokio_postgres::Transaction;

use super::fixture::{Running, TestEnv, message};

const TOO_SLOW: &str =
    "failed: the handler has not returned within 1 s: raise handle_limit if it needs longer";

/// Runs a statement that never finishes.
struct Endless;

impl Handle for Endless {
    async fn handle(&self, _: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
        transaction.execute("select pg_sleep(100000)", &[]).await?;
        Ok(())
    }
}

#[tokio::test]
async fn handler_timeout_cancels_the_statement_and_counts_as_an_attempt() -> Result<()> {
    let mut env = TestEnv::new("loop endless").await?;
    env.settings.handle_limit = Duration::from_secs(1);
    env.publish(vec![message("E-1", "good")]).await?;
    let running = env.run_without_retries(Endless);
    assert_eq!(env.stopped("E-1").await?, TOO_SLOW);
    running.stop().await?;
    let sleeping = "select count(*) from pg_stat_activity where datname = current_database()
        and query like '%pg_sleep(100000)' and state = 'active'";
    env.wait_number(sleeping, 0).await?;
    assert_eq!(env.queue.left().await?, 0);
    Ok(())
}

/// Blocks its thread for longer than the limit, but not until the server ends the session.
struct Blocking;

impl Handle for Blocking {
    async fn handle(&self, _: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
        transaction.execute("insert into handled (id) values ('late')", &[]).await?;
        std::thread::sleep(Duration::from_millis(1100));
        Ok(())
    }
}

#[tokio::test]
async fn a_handler_that_blocks_past_the_limit_does_not_commit() -> Result<()> {
    let mut env = TestEnv::new("loop blocking").await?;
    env.settings.handle_limit = Duration::from_secs(1);
    env.publish(vec![message("E-1", "good")]).await?;
    let _running = env.run_without_retries(Blocking);
    assert_eq!(env.stopped("E-1").await?, TOO_SLOW);
    assert_eq!(env.number("select count(*) from handled").await?, 0);
    Ok(())
}

/// Gives up on a statement, which keeps running and so delays the rollback.
struct Impatient;

impl Handle for Impatient {
    async fn handle(&self, _: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
        let statement = transaction.batch_execute("select pg_sleep(600)");
        Ok(timeout(Duration::from_millis(1), statement)
            .await
            .map_err(|_| HandleError::transient("no answer"))??)
    }
}

#[tokio::test]
async fn a_statement_that_outlasts_its_handler_is_no_outage() -> Result<()> {
    let env = TestEnv::new("loop impatient").await?;
    env.publish(vec![message("E-1", "good")]).await?;
    let consumer = Consumer::new(env.settings.clone(), Inbox::new("worker"), env.urls.clone(), Impatient);
    let _running =
        Running::start(consumer.retry_for(Duration::ZERO).database_timeout(Duration::from_secs(5)));
    assert_eq!(env.stopped("E-1").await?, "failed: no answer");
    Ok(())
}

/// Fails with text that LATIN1 cannot represent.
struct NonLatinError;

impl Handle for NonLatinError {
    async fn handle(&self, _: &Event, _: &Transaction<'_>) -> Result<(), HandleError> {
        Err(HandleError::transient("no paper \u{2192} no report"))
    }
}

#[tokio::test]
async fn unencodable_error_text_counts_as_an_attempt() -> Result<()> {
    let mut env = TestEnv::new("loop latin").await?;
    let name = env.scope.named("latin");
    let create = format!(
        "create database \"{name}\" encoding 'LATIN1' lc_collate 'C' lc_ctype 'C' template template0"
    );
    env.sql.batch_execute(&create).await?;
    env.urls.database = env.scope.addresses().admin_url(&name);
    env.sql = Sql::connect(&env.urls.database).await?;
    env.sql.batch_execute(postrider_inbox::INBOX_SQL).await?;
    env.publish(vec![message("E-1", "good")]).await?;
    let running = env.run_without_retries(NonLatinError);
    assert_eq!(env.stopped("E-1").await?, "failed: no paper ? no report");
    running.stop().await.map(drop)
}

/// An error that is its own source, and that may panic when it is displayed.
#[derive(Debug)]
struct FaultyError {
    panics: bool,
}

impl std::fmt::Display for FaultyError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        assert!(!self.panics, "no text");
        f.write_str("a cycle")
    }
}

impl std::error::Error for FaultyError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(self)
    }
}

struct ReturnsFaultyErrors;

impl Handle for ReturnsFaultyErrors {
    async fn handle(&self, event: &Event, _: &Transaction<'_>) -> Result<(), HandleError> {
        Err(HandleError::poison(FaultyError { panics: event.event_type == "panics" }))
    }
}

/// Panics in the first call of each method.
struct FaultyConnect {
    urls: Urls,
    calls: [AtomicU32; 2],
}

impl Connect for FaultyConnect {
    async fn broker(&self) -> Result<lapin::Connection, BoxError> {
        assert!(self.calls[0].fetch_add(1, Relaxed) > 0, "no secret yet");
        self.urls.broker().await
    }

    async fn database(&self) -> Result<Database, BoxError> {
        assert!(self.calls[1].fetch_add(1, Relaxed) > 0, "no secret yet");
        self.urls.database().await
    }
}

#[tokio::test]
async fn faults_in_errors_and_in_connecting_do_not_end_the_loop() -> Result<()> {
    let env = TestEnv::new("loop faulty errors").await?;
    let connect = FaultyConnect { urls: env.urls.clone(), calls: Default::default() };
    let running = env.run_as(Inbox::new("worker"), connect, ReturnsFaultyErrors);
    for (kind, error) in [("cycle", "a cycle"), ("panics", "the handler's error panicked: no text")] {
        env.publish(vec![message(kind, kind)]).await?;
        assert_eq!(env.stopped(kind).await?, format!("poison: {error}"));
    }
    running.stop().await.map(drop)
}
