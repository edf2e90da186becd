//! Concurrent claims of one message. The second waits for the first, without holding locks that could
//! deadlock.

use anyhow::{Result, bail};
use postrider_inbox::{Error, Inbox, Message, Verdict};
use testenv::Sql;
use tokio::time::timeout;
use tokio_postgres::error::SqlState;

use super::fixture::{InboxDatabase, LIMIT, deliver, pid};

const LEDGER: &str = "create table ledger (entry text)";
const WORK: &str = "insert into ledger values ('E-42')";
const ENTRIES: &str = "select count(*) from ledger";

#[derive(Clone, Copy, Debug)]
enum First {
    Commits,
    RollsBack,
    Dies,
}

#[tokio::test]
async fn the_second_copy_waits_for_the_first_and_is_a_duplicate() -> Result<()> {
    for message in [Message::new("E-42"), Message::new("E-42").sequence("order 1", 1)] {
        check(message, First::Commits, Verdict::Duplicate).await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_second_copy_processes_when_the_first_rolls_back_or_dies() -> Result<()> {
    for message in [Message::new("E-42"), Message::new("E-42").sequence("order 1", 1)] {
        check(message, First::RollsBack, Verdict::Process).await?;
        check(message, First::Dies, Verdict::Process).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_copy_of_a_failed_message_waits_as_well() -> Result<()> {
    let db = InboxDatabase::new("failed copies", LEDGER).await?;
    let inbox = Inbox::new("worker");
    inbox.record_failure(&*db.connect().await?, Message::new("E-42"), "no paper").await?;
    race(&db, &inbox, Message::new("E-42"), First::Commits, Verdict::Duplicate).await
}

#[tokio::test]
async fn duplicate_of_an_unsequenced_claim_sets_no_baseline() -> Result<()> {
    let db = InboxDatabase::new("no baseline", LEDGER).await?;
    let inbox = Inbox::new("worker");
    let (mut first, mut second) = (db.connect().await?, db.connect().await?);
    let second_pid = pid(&second).await?;
    let transaction = first.transaction().await?;
    assert_eq!(inbox.claim(&transaction, Message::new("E-42")).await?, Verdict::Process);
    let meanwhile = async {
        db.wait_blocked(second_pid).await?;
        transaction.commit().await?;
        Ok::<_, anyhow::Error>(())
    };
    let numbered = Message::new("E-42").sequence("order 1", 7);
    let (verdict, ended) = tokio::join!(deliver(&mut second, &inbox, numbered, WORK), meanwhile);
    ended?;
    assert_eq!(verdict?, Verdict::Duplicate);
    assert_eq!(db.number("select count(*) from postrider.inbox_sequence").await?, 0);
    Ok(())
}

#[tokio::test]
async fn a_claim_with_an_old_snapshot_fails_to_serialize_and_is_then_a_duplicate() -> Result<()> {
    let db = InboxDatabase::new("old snapshot", LEDGER).await?;
    let (mut first, mut second) = (db.connect().await?, db.connect().await?);
    for level in ["repeatable read", "serializable"] {
        let settings =
            format!("set default_transaction_isolation = '{level}'; set postrider.any_isolation = on");
        second.batch_execute(&settings).await?;
        let inbox = Inbox::new(level);
        inbox.record_failure(&first, Message::new("failed"), "no paper").await?;
        for message in [
            Message::new("new"),
            Message::new("failed"),
            Message::new("baseline").sequence("order 1", 1),
            Message::new("next").sequence("order 1", 2),
        ] {
            let late = second.transaction().await?;
            late.batch_execute(ENTRIES).await?;
            assert_eq!(deliver(&mut first, &inbox, message, WORK).await?, Verdict::Process);
            let claimed = inbox.claim(&late, message).await;
            let code = if let Err(Error::Postgres(error)) = &claimed { error.code() } else { None };
            assert_eq!(code, Some(&SqlState::T_R_SERIALIZATION_FAILURE), "{level}, {message:?}: {claimed:?}");
            late.rollback().await?;
            assert_eq!(deliver(&mut second, &inbox, message, WORK).await?, Verdict::Duplicate);
        }
    }
    Ok(())
}

async fn check(message: Message<'_>, first: First, expected: Verdict) -> Result<()> {
    let db = InboxDatabase::new("two copies", LEDGER).await?;
    race(&db, &Inbox::new("worker"), message, first, expected).await
}

async fn race(
    db: &InboxDatabase,
    inbox: &Inbox,
    message: Message<'_>,
    end: First,
    expected: Verdict,
) -> Result<()> {
    let (mut first, mut second) = (db.connect().await?, db.connect().await?);
    let (first_pid, second_pid) = (pid(&first).await?, pid(&second).await?);
    let transaction = first.transaction().await?;
    assert_eq!(inbox.claim(&transaction, message).await?, Verdict::Process);
    transaction.batch_execute(WORK).await?;

    let meanwhile = async {
        db.wait_blocked(second_pid).await?;
        assert_eq!(blocking_locks(&db.connect().await?, second_pid).await?, [""; 0]);
        match end {
            First::Commits => transaction.commit().await?,
            First::RollsBack => transaction.rollback().await?,
            First::Dies => db.kill(first_pid).await?,
        }
        Ok(())
    };
    let Ok((verdict, ended)) =
        timeout(LIMIT, async { tokio::join!(deliver(&mut second, inbox, message, WORK), meanwhile) }).await
    else {
        bail!("{message:?}, {end:?}: the second claim timed out")
    };
    ended.and_then(|()| verdict.map(|verdict| assert_eq!(verdict, expected, "{message:?}, {end:?}")))?;
    assert_eq!(db.number(ENTRIES).await?, 1, "{message:?}, {end:?}");
    Ok(())
}

/// The locks of a session that could block another consumer: row locks, transaction id locks, and table locks
/// stronger than those of ordinary reads and writes.
async fn blocking_locks(sql: &Sql, pid: i32) -> Result<Vec<String>> {
    let query = "select locktype || ' ' || mode from pg_locks where pid = $1 and granted
        and locktype <> 'virtualxid'
        and not (locktype = 'relation' and mode in ('AccessShareLock', 'RowShareLock', 'RowExclusiveLock'))
        -- This lock only queues the session for the row that it is waiting for.
        and not (locktype = 'tuple' and relation in
            ('postrider.inbox'::regclass, 'postrider.inbox_sequence'::regclass))";
    Ok(sql.query(query, &[&pid]).await?.iter().map(|row| row.get(0)).collect())
}
