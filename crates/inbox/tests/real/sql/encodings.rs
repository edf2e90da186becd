//! A failure is recorded even if the database encoding cannot represent its error text.

use std::time::Duration;

use anyhow::{Result, bail};
use postrider_inbox::{Begun, INBOX_SQL, Inbox, Message, TwoPhase};
use testenv::{Scope, Sql};

const ERROR: &str = "no paper \u{2192} no\0report";
const STORED: &str = "no paper ? no report";

/// Creates a LATIN1 database with an inbox and returns its URL.
async fn latin(test: &str) -> Result<String> {
    let scope = Scope::shared(test).await?;
    let name = scope.named("latin");
    let create = format!(
        "create database \"{name}\" encoding 'LATIN1' lc_collate 'C' lc_ctype 'C' template template0"
    );
    scope.connect().await?.batch_execute(&create).await?;
    let url = scope.addresses().admin_url(&name);
    Sql::connect(&url).await?.batch_execute(INBOX_SQL).await?;
    Ok(url)
}

async fn stored_error(sql: &Sql) -> Result<String> {
    Ok(sql.query_one("select last_error from postrider.inbox", &[]).await?.get(0))
}

#[tokio::test]
async fn single_phase_and_two_phase_failures_are_recorded() -> Result<()> {
    let sql = Sql::connect(&latin("latin").await?).await?;
    let failed = Inbox::new("worker").record_failure(&sql, Message::new("E-1"), ERROR).await?;
    assert_eq!(failed.map(|failed| failed.attempts), Some(1));
    assert_eq!(stored_error(&sql).await?, STORED);
    sql.batch_execute("delete from postrider.inbox").await?;

    let mailer = TwoPhase::new(Inbox::new("mailer"), Duration::from_secs(3600));
    let Begun::Process(fence) = mailer.begin(&sql, Message::new("E-1")).await? else {
        bail!("expected to process a new message")
    };
    assert_eq!(mailer.fail(&sql, &fence, ERROR).await?, 1);
    assert_eq!(stored_error(&sql).await?, STORED);
    Ok(())
}

#[cfg(feature = "sqlx")]
#[tokio::test]
async fn sqlx_failure_is_recorded() -> Result<()> {
    let url = latin("latin sqlx").await?;
    Sql::connect(&url).await?.require_time_zones().await?;
    let pool = sqlx::PgPool::connect(&url).await?;
    let mut connection = pool.acquire().await?;
    let inbox = Inbox::new("worker");
    let failed = inbox.record_failure_sqlx(&mut connection, Message::new("E-1"), ERROR).await?;
    assert_eq!(failed.map(|failed| failed.attempts), Some(1));
    assert_eq!(stored_error(&Sql::connect(&url).await?).await?, STORED);
    Ok(())
}
