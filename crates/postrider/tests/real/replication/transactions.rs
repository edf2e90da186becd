//! Which changes in a transaction become events, and how they are numbered in `postrider_position`.

use anyhow::{Context as _, Result};
use testenv::consumer::Delivery;
use testenv::oracle::{Commits, Slot};

use crate::support::{LIMIT, TestEnv};

fn event(id: &str) -> String {
    format!(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
         values ('order', '{id}', 'placed', '\"p4yl04d\"');"
    )
}

fn aggregate_and_index(delivery: &Delivery) -> Result<(String, u32)> {
    let id = delivery.text("aggregate_id").context("an aggregate")?;
    Ok((id.to_owned(), delivery.position().context("a position")?.index))
}

async fn positions(env: &TestEnv, count: usize) -> Result<Vec<(String, u32)>> {
    let mut positions = Vec::new();
    for _ in 0..count {
        positions.push(aggregate_and_index(&env.next_message().await?)?);
    }
    // Only the events of one aggregate arrive in order.
    positions.sort();
    Ok(positions)
}

fn expected(positions: &[(&str, u32)]) -> Vec<(String, u32)> {
    positions.iter().map(|(id, index)| ((*id).to_owned(), *index)).collect()
}

#[tokio::test]
async fn the_index_counts_every_row_change_and_only_inserts_are_events() -> Result<()> {
    let env = TestEnv::new("transaction index").await?;
    let everything =
        format!("alter publication {} set (publish = 'insert, update, delete, truncate')", env.name());
    env.execute(&everything).await?;
    let observer = env.scope.named("observer");
    Commits::watch(&env.sql, &observer).await?;
    let mut relay = env.start_relay().await?;
    let (a, b, c) = (event("a"), event("b"), event("c"));
    env.execute(&format!(
        "begin; {a} update postrider.outbox set insert_order = 2 where aggregate_id = 'a'; {b}
             delete from postrider.outbox where aggregate_id = 'a';
             insert into postrider.command (verb) values ('nothing'); {c} commit"
    ))
    .await?;
    let first = env.next_message().await?;
    let mut found = vec![aggregate_and_index(&first)?];
    let commit = Commits::read(&env.sql, &observer, env.name()).await?.last().context("a commit")?;
    assert_eq!(first.position().context("a position")?.commit_lsn, commit.commit_lsn);
    found.extend(positions(&env, 2).await?);
    found.sort();
    assert_eq!(found, expected(&[("a", 0), ("b", 2), ("c", 5)]));

    env.execute(&format!("begin; truncate postrider.outbox; {a} commit")).await?;
    assert_eq!(positions(&env, 1).await?, expected(&[("a", 0)]), "TRUNCATE is not a row change");
    for (op, count) in [("update", 1.0), ("delete", 1.0), ("truncate", 1.0), ("command", 1.0)] {
        relay.wait_metric("postrider_events_ignored_total", &[("op", op)], count).await?;
    }
    relay.wait_metric("postrider_events_published_total", &[], 4.0).await?;
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn rolled_back_events_are_never_published() -> Result<()> {
    let env = TestEnv::new("transaction rollback").await?;
    let mut relay = env.start_relay().await?;
    let [kept, gone, again, last] = ["kept", "lost", "again", "last"].map(event);
    env
        .execute(&format!(
            "begin; {gone} rollback;
             begin; {kept} savepoint a; {gone} savepoint b; {gone} release b; rollback to a; {again} release a;
             savepoint c; {gone} rollback to c; commit"
        ))
        .await?;
    assert_eq!(positions(&env, 2).await?, expected(&[("again", 1), ("kept", 0)]));
    env.execute(&last).await?;
    assert_eq!(positions(&env, 1).await?, expected(&[("last", 0)]));
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn row_deleted_in_the_same_transaction_is_published() -> Result<()> {
    let env = TestEnv::new("transaction deleted").await?;
    let mut relay = env.start_relay().await?;
    env.execute(&format!("begin; {} delete from postrider.outbox; commit", event("a"))).await?;
    assert_eq!(positions(&env, 1).await?, expected(&[("a", 0)]));
    assert_eq!(env.text("select count(*)::text from postrider.outbox").await?, "0");
    let ignored = relay.metrics().await?.sum("postrider_events_ignored_total", &[("op", "delete")])?;
    assert!(ignored.abs() < 1e-9, "the publication does not send deletes");
    relay.expect_drain().await
}

#[tokio::test]
async fn unrelated_logical_messages_are_ignored_and_acknowledged() -> Result<()> {
    let env = TestEnv::new("transaction messages").await?;
    let mut relay = env.start_relay().await?;
    env.execute(&format!(
        "select pg_logical_emit_message(false, 'postrider', 'p4yl04d');
             select pg_logical_emit_message(true, 'other', 'p4yl04d');
             begin; {} select pg_logical_emit_message(true, 'postrider', 'p4yl04d');
             select pg_logical_emit_message(false, 'other', 'p4yl04d'); {} commit",
        event("a"),
        event("b")
    ))
    .await?;
    assert_eq!(
        positions(&env, 2).await?,
        expected(&[("a", 0), ("b", 1)]),
        "ignored messages do not advance the index"
    );
    relay.wait_metric("postrider_events_ignored_total", &[("op", "message")], 4.0).await?;
    let end = env.sql.query_one("select pg_current_wal_lsn()", &[]).await?.get(0);
    Slot::wait(&env.sql, env.name(), "past the messages", LIMIT, |slot| slot.confirmed_flush_lsn >= end)
        .await?;
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}
