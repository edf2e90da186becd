//! The status says why a consumer cannot handle messages, and recovers without a new message.

use std::time::Duration;

use anyhow::Result;
use postrider_inbox::Inbox;
use postrider_inbox::consumer::{NotReady, Urls};
use testenv::{Link, Protocol};

use super::fixture::{TestEnv, TestHandler, message};

#[tokio::test]
async fn the_status_follows_outages_while_subscribed() -> Result<()> {
    let env = TestEnv::new("loop status").await?;
    let database = Link::start(env.scope.addresses().postgres_port, Protocol::Postgres)?;
    let urls = Urls { database: database.through(&env.urls.database), ..env.urls.clone() };
    let running = env.run_as(Inbox::new("worker"), urls, TestHandler::default());
    let health = running.health.clone();
    assert_eq!(health.status().reason(), Some(NotReady::Starting));
    assert_eq!(running.wait_status(None).await?, "");

    database.refuse().await?;
    database.cut().await?;
    env.publish(vec![message("E-2", "good")]).await?;
    running.wait_status(Some(NotReady::Database)).await?;
    database.accept().await?;
    running.wait_status(None).await?;

    running.stop().await?;
    assert_eq!(health.status().reason(), Some(NotReady::Stopped));
    Ok(())
}

#[tokio::test]
async fn the_status_does_not_quote_a_malformed_url() -> Result<()> {
    let env = TestEnv::new("status password").await?;
    let urls = Urls { broker: "worker:hidden@127.0.0.1".to_owned(), ..env.urls.clone() };
    let running = env.run_as(Inbox::new("worker"), urls, TestHandler::default());
    let detail = running.wait_status(Some(NotReady::Broker)).await?;
    assert!(!detail.contains("hidden"), "{detail}");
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
