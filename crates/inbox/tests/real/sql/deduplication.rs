//! Deduplication of redelivered messages, compared with consumers that have no inbox.

use anyhow::{Context as _, Result};
use postrider_inbox::{Inbox, Message, Verdict};
use testenv::Sql;

use super::fixture::{InboxDatabase, deliver, pid};

const REPORT: &str = "create table report (id text primary key, counter bigint not null);
    insert into report values ('daily', 6)";
const COUNT: &str = "update report set counter = counter + 1 where id = 'daily'";
const COUNTER: &str = "select counter from report where id = 'daily'";

const STOCK: &str = "create table stock (sku text primary key, reserved bigint not null);
    insert into stock values ('S-1', 0);
    create table handled (message_id text primary key)";
const RESERVE: &str = "update stock set reserved = reserved + 2 where sku = 'S-1'";
const RESERVED: &str = "select reserved from stock where sku = 'S-1'";

#[tokio::test]
async fn a_redelivered_message_counts_once() -> Result<()> {
    let db = InboxDatabase::new("report", REPORT).await?;
    let mut sql = db.connect().await?;
    let inbox = Inbox::new("report-worker");
    assert_eq!(deliver(&mut sql, &inbox, Message::new("E-42"), COUNT).await?, Verdict::Process);
    assert_eq!(db.number(COUNTER).await?, 7);
    assert_eq!(deliver(&mut sql, &inbox, Message::new("E-42"), COUNT).await?, Verdict::Duplicate);
    assert_eq!(db.number(COUNTER).await?, 7);
    Ok(())
}

#[tokio::test]
async fn crash_before_commit_lets_the_redelivery_process() -> Result<()> {
    let db = InboxDatabase::new("report crash", REPORT).await?;
    let inbox = Inbox::new("report-worker");
    let mut first = db.connect().await?;
    let victim = pid(&first).await?;
    let transaction = first.transaction().await?;
    assert_eq!(inbox.claim(&transaction, Message::new("E-42")).await?, Verdict::Process);
    transaction.batch_execute(COUNT).await?;
    db.kill(victim).await?;
    assert_eq!(db.number(COUNTER).await?, 6);
    assert_eq!(db.number("select count(*) from postrider.inbox").await?, 0);
    let mut second = db.connect().await?;
    assert_eq!(deliver(&mut second, &inbox, Message::new("E-42"), COUNT).await?, Verdict::Process);
    assert_eq!(db.number(COUNTER).await?, 7);
    Ok(())
}

#[tokio::test]
async fn stock_is_reserved_twice_without_the_inbox_and_once_with_it() -> Result<()> {
    let db = InboxDatabase::new("stock", STOCK).await?;
    let mut sql = db.connect().await?;
    for _ in 0..2 {
        sql.batch_execute(RESERVE).await?;
    }
    assert_eq!(db.number(RESERVED).await?, 4, "naive");
    sql.batch_execute("update stock set reserved = 0").await?;
    let inbox = Inbox::new("stock-worker");
    let mut verdicts = Vec::new();
    for _ in 0..2 {
        verdicts.push(deliver(&mut sql, &inbox, Message::new("E-42"), RESERVE).await?);
    }
    assert_eq!(verdicts, [Verdict::Process, Verdict::Duplicate]);
    assert_eq!(db.number(RESERVED).await?, 2);
    Ok(())
}

#[tokio::test]
async fn claim_survives_a_crash_that_breaks_check_then_process() -> Result<()> {
    let db = InboxDatabase::new("check then process", STOCK).await?;
    let mut first = db.connect().await?;
    let mut second = db.connect().await?;
    assert!(check_then_process(&first).await?);
    // Crash before the message is recorded as handled, then redeliver it.
    db.kill(pid(&first).await?).await?;
    assert!(check_then_process(&second).await?);
    assert_eq!(db.number(RESERVED).await?, 4, "check, then process");

    second.batch_execute("update stock set reserved = 0").await?;
    first = db.connect().await?;
    let inbox = Inbox::new("stock-worker");
    assert_eq!(deliver(&mut first, &inbox, Message::new("E-42"), RESERVE).await?, Verdict::Process);
    // Crash between the commit and the acknowledgement, then redeliver the message.
    db.kill(pid(&first).await?).await?;
    assert_eq!(deliver(&mut second, &inbox, Message::new("E-42"), RESERVE).await?, Verdict::Duplicate);
    assert_eq!(db.number(RESERVED).await?, 2);
    Ok(())
}

/// A naive consumer that checks, does its work, and would record the message last. Returns true if it did the
/// work.
async fn check_then_process(sql: &Sql) -> Result<bool> {
    let seen = sql.query_opt("select from handled where message_id = 'E-42'", &[]).await?;
    if seen.is_none() {
        sql.batch_execute(RESERVE).await?;
    }
    Ok(seen.is_none())
}

#[tokio::test]
async fn consumers_and_sources_are_deduplicated_separately() -> Result<()> {
    let db = InboxDatabase::new("two consumers", REPORT).await?;
    let mut sql = db.connect().await?;
    for consumer in ["report-worker", "mail-worker"] {
        let inbox = Inbox::new(consumer);
        let verdict = deliver(&mut sql, &inbox, Message::new("E-42"), COUNT).await?;
        assert_eq!(verdict, Verdict::Process, "{consumer}");
    }
    let other = Message::new("E-42").source("another shop");
    assert_eq!(deliver(&mut sql, &Inbox::new("report-worker"), other, COUNT).await?, Verdict::Process);
    assert_eq!(db.number(COUNTER).await?, 9);
    Ok(())
}

#[tokio::test]
async fn business_key_deduplicates_across_message_ids() -> Result<()> {
    let db = InboxDatabase::new("business key", STOCK).await?;
    let mut sql = db.connect().await?;
    let inbox = Inbox::new("stock-worker");
    for message_id in ["E-42", "E-43"] {
        deliver(&mut sql, &inbox, Message::new(message_id), RESERVE).await?;
    }
    assert_eq!(db.number(RESERVED).await?, 4, "by the ids");
    sql.batch_execute("update stock set reserved = 0").await?;
    let mut verdicts = Vec::new();
    for _message_id in ["E-42", "E-43"] {
        let order = Message::new("order 1001").source("orders");
        verdicts.push(deliver(&mut sql, &inbox, order, RESERVE).await?);
    }
    assert_eq!(verdicts, [Verdict::Process, Verdict::Duplicate]);
    assert_eq!(db.number(RESERVED).await?, 2);
    Ok(())
}

#[tokio::test]
async fn changed_content_is_a_mismatch_and_writes_nothing() -> Result<()> {
    let db = InboxDatabase::new("mismatch", REPORT).await?;
    let mut sql = db.connect().await?;
    let inbox = Inbox::new("report-worker");
    let rows = "select md5(string_agg(i::text, '')) from postrider.inbox i";
    let first = Message::new("E-42").content(b"one");
    assert_eq!(deliver(&mut sql, &inbox, first, COUNT).await?, Verdict::Process);
    let before: String = sql.query_one(rows, &[]).await?.get(0);
    let other = Message::new("E-42").content(b"two");
    assert_eq!(deliver(&mut sql, &inbox, other, COUNT).await?, Verdict::Mismatch);
    assert_eq!(deliver(&mut sql, &inbox, first, COUNT).await?, Verdict::Duplicate);
    // Without content there is nothing to compare.
    assert_eq!(deliver(&mut sql, &inbox, Message::new("E-42"), COUNT).await?, Verdict::Duplicate);
    assert_eq!(sql.query_one(rows, &[]).await?.get::<_, String>(0), before);
    assert_eq!(db.number(COUNTER).await?, 7);

    // Clients in other languages pass the content itself. PostgreSQL must compute the same hash.
    let call = "select postrider.inbox_claim('report-worker', 'E-42', content => $1::bytea)";
    for (content, verdict) in [(&b"one"[..], "duplicate"), (b"two", "mismatch")] {
        assert_eq!(sql.query_one(call, &[&content]).await?.get::<_, &str>(0), verdict);
    }
    Ok(())
}

#[tokio::test]
async fn a_failed_message_is_claimed_again_and_its_attempts_are_counted() -> Result<()> {
    let db = InboxDatabase::new("failed", REPORT).await?;
    let mut sql = db.connect().await?;
    let inbox = Inbox::new("report-worker");
    let message = Message::new("E-42").content(b"one");
    let mut first = None;
    for attempt in 1..=3 {
        let transaction = sql.transaction().await?;
        assert_eq!(inbox.claim(&transaction, message).await?, Verdict::Process);
        transaction.batch_execute(COUNT).await?;
        transaction.rollback().await?;
        let failed =
            inbox.record_failure(&sql, message, "no\0 paper").await?.context("record the failure")?;
        assert_eq!(failed.attempts, attempt);
        assert_eq!(*first.get_or_insert(failed.first_at), failed.first_at);
    }
    let row =
        sql.query_one("select status, attempts, last_error, completed_at from postrider.inbox", &[]).await?;
    let (status, attempts, error): (&str, i32, &str) = (row.get(0), row.get(1), row.get(2));
    assert_eq!((status, attempts, error), ("failed", 3, "no  paper"));
    assert!(row.get::<_, Option<std::time::SystemTime>>(3).is_none());
    assert_eq!(deliver(&mut sql, &inbox, message, COUNT).await?, Verdict::Process);
    assert_eq!(db.number(COUNTER).await?, 7);
    // If the commit succeeded and only its reply was lost, no failure is recorded.
    assert_eq!(inbox.record_failure(&sql, message, "the connection was lost").await?, None);
    assert_eq!(deliver(&mut sql, &inbox, message, COUNT).await?, Verdict::Duplicate);
    let row = sql.query_one("select status, attempts, last_error from postrider.inbox", &[]).await?;
    assert_eq!((row.get(0), row.get(1), row.get(2)), ("completed", 4, None::<&str>));
    Ok(())
}
