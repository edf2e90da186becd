//! The sqlx API gives the same verdicts and errors as the tokio-postgres API.

use anyhow::{Context as _, Result};
use postrider_inbox::{Error, Inbox, Message, Verdict};
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;

use super::fixture::InboxDatabase;

const REPORT: &str = "create table report as select 6::bigint as counter";
const WORK: &str = "update report set counter = counter + 1";

async fn pool(db: &InboxDatabase) -> Result<PgPool> {
    // sqlx logs in with the time zone `UTC`.
    db.connect().await?.require_time_zones().await?;
    PgPoolOptions::new().max_connections(2).connect(&db.scope.admin_url()).await.context("connect with sqlx")
}

async fn deliver(pool: &PgPool, inbox: &Inbox, message: Message<'_>, crash: bool) -> Result<Verdict> {
    let mut transaction = pool.begin().await?;
    let verdict = inbox.claim_sqlx(&mut transaction, message).await?;
    if verdict == Verdict::Process {
        sqlx::query(WORK).execute(&mut *transaction).await?;
    }
    if !crash {
        postrider_inbox::sqlx::commit(transaction).await?;
    }
    Ok(verdict)
}

#[tokio::test]
async fn a_message_counts_once() -> Result<()> {
    let db = InboxDatabase::new("sqlx once", REPORT).await?;
    let (pool, inbox) = (pool(&db).await?, Inbox::new("report-worker"));
    let message = Message::new("E-42").content(b"body");
    for (crash, expected, counter) in
        [(true, Verdict::Process, 6), (false, Verdict::Process, 7), (false, Verdict::Duplicate, 7)]
    {
        assert_eq!(deliver(&pool, &inbox, message, crash).await?, expected);
        assert_eq!(db.number("select counter from report").await?, counter);
    }
    let other = Message::new("E-42").content(b"another body");
    assert_eq!(deliver(&pool, &inbox, other, false).await?, Verdict::Mismatch);
    // A message that sqlx has claimed is a duplicate for tokio-postgres.
    let mut sql = db.connect().await?;
    let transaction = sql.transaction().await?;
    assert_eq!(inbox.claim(&transaction, message).await?, Verdict::Duplicate);
    Ok(())
}

#[tokio::test]
async fn sequences_and_failure_counts_work() -> Result<()> {
    let db = InboxDatabase::new("sqlx numbers", REPORT).await?;
    let (pool, inbox) = (pool(&db).await?, Inbox::new("worker").start_at_one());
    for (seq, expected) in
        [(2, Verdict::Early), (1, Verdict::Process), (2, Verdict::Process), (4, Verdict::Early)]
    {
        let id = format!("E-{seq}");
        let message = Message::new(&id).sequence("order/1", seq);
        assert_eq!(deliver(&pool, &inbox, message, false).await?, expected, "{seq}");
    }
    let stale = Message::new("late").sequence("order/1", 1);
    assert_eq!(deliver(&pool, &inbox, stale, false).await?, Verdict::Stale);

    let failing = Message::new("E-3");
    let mut connection = pool.acquire().await?;
    let first = inbox
        .record_failure_sqlx(&mut connection, failing, "no\0paper")
        .await?
        .context("record the failure")?;
    let second = inbox
        .record_failure_sqlx(&mut connection, failing, "no paper")
        .await?
        .context("record the failure")?;
    assert_eq!((first.attempts, second.attempts), (1, 2));
    let sql = db.connect().await?;
    let third = inbox.record_failure(&sql, failing, "no paper").await?.context("record the failure")?;
    let apart = third.first_at.duration_since(second.first_at).unwrap_or_else(|error| error.duration());
    assert!(apart.as_micros() <= 1, "{apart:?}");
    let late = inbox.record_failure_sqlx(&mut connection, Message::new("E-1"), "late").await?;
    assert_eq!(late, None, "it is completed");
    Ok(())
}

#[tokio::test]
async fn errors_have_distinct_variants() -> Result<()> {
    let db = InboxDatabase::new("sqlx errors", REPORT).await?;
    let (pool, inbox) = (pool(&db).await?, Inbox::new("worker"));
    for id in ["", "a\0b"] {
        let error = deliver(&pool, &inbox, Message::new(id), false).await.expect_err("the id is invalid");
        let error = error.downcast_ref();
        assert!(matches!(error, Some(Error::Argument(_))), "{id:?}: {error:?}");
    }
    let mut transaction = pool.begin().await?;
    sqlx::query("set transaction isolation level repeatable read").execute(&mut *transaction).await?;
    let error = inbox
        .claim_sqlx(&mut transaction, Message::new("E-1"))
        .await
        .expect_err("the isolation level is unsupported");
    assert!(matches!(&error, Error::NotReadCommitted(text) if text.contains("; begin it with")), "{error:?}");
    drop(transaction);

    // Simulate a handler that ignores an error which aborted its transaction.
    let mut transaction = pool.begin().await?;
    assert_eq!(inbox.claim_sqlx(&mut transaction, Message::new("E-1")).await?, Verdict::Process);
    sqlx::query("select 1 / 0").execute(&mut *transaction).await.expect_err("divide by zero");
    let error = postrider_inbox::sqlx::commit(transaction).await.expect_err("nothing to commit");
    let code = error.as_database_error().and_then(|error| error.code().map(String::from));
    assert_eq!(code.as_deref(), Some("25P02"));

    let sql = db.connect().await?;
    sql.batch_execute("drop schema postrider cascade").await?;
    let error = deliver(&pool, &inbox, Message::new("E-1"), false).await.expect_err("no inbox");
    assert!(matches!(error.downcast_ref(), Some(Error::NotInstalled(_))), "{error:?}");
    Ok(())
}
