//! The inbox functions work on the oldest and newest supported PostgreSQL versions.

use anyhow::Result;
use postrider_inbox::{Begun, INBOX_SQL, Inbox, Message, TwoPhase, Verdict};
use testenv::{Postgres, PostgresOptions};

use super::fixture::{LIMIT, deliver};

async fn check(version: u32) -> Result<()> {
    let options = PostgresOptions { fsync: false, ..PostgresOptions::version(version)? };
    let server = Postgres::start(options).await?;
    let mut sql = server.connect("postgres").await?;
    sql.batch_execute(INBOX_SQL).await?;
    sql.batch_execute(INBOX_SQL).await?;
    let inbox = Inbox::new("worker");
    let message = Message::new("E-42").content(b"one").sequence("order 1", 1);
    assert_eq!(deliver(&mut sql, &inbox, message, "").await?, Verdict::Process);
    assert_eq!(deliver(&mut sql, &inbox, message, "").await?, Verdict::Duplicate);
    assert_eq!(deliver(&mut sql, &inbox, message.content(b"two"), "").await?, Verdict::Mismatch);
    let later = Message::new("E-44").sequence("order 1", 3);
    assert_eq!(deliver(&mut sql, &inbox, later, "").await?, Verdict::Early);
    inbox.resynchronise(&sql, "", "order 1", 3).await?;
    assert_eq!(deliver(&mut sql, &inbox, later, "").await?, Verdict::Process);
    assert!(inbox.record_failure(&sql, Message::new("E-45"), "no paper").await?.is_some());
    let two = TwoPhase::new(Inbox::new("mailer"), LIMIT);
    let Begun::Process(fence) = two.begin(&sql, message).await? else {
        anyhow::bail!("expected to process a new message")
    };
    two.extend(&sql, &fence).await?;
    two.complete(&sql, &fence, Some("sent")).await?;
    assert_eq!(two.begin(&sql, message).await?, Begun::Duplicate);
    assert_eq!(inbox.prune(&sql, std::time::Duration::from_hours(22 * 24), 100).await?, 0);
    Ok(())
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn inbox_works_on_postgresql_14() -> Result<()> {
        check(14).await
    }

    #[tokio::test]
    async fn inbox_works_on_postgresql_18() -> Result<()> {
        check(18).await
    }
}
