//! A stored scheduled event is matched with the outbox row that created it.

use anyhow::Result;
use testenv::Source;

use super::decisions::lose_source;
use super::{emit, wait_found};
use crate::support::{TestEnv, expect};

const TOMORROW: &str = ", due_at => now() + '1 day'";

async fn own_table(name: &str, id: &str) -> Result<TestEnv> {
    // The application's clock is ahead of the database's.
    let table = format!(
        "create table events (id {id} primary key, aggregate_type text default 'cart', aggregate_id text,
           event_type text default 'reminder', payload json default '{{}}',
           occurred_at timestamptz default now() + '1 hour', due timestamptz default now() + '1 day')"
    );
    TestEnv::with_tables(name, &table, &[("outbox.table", "public.events"), ("outbox.due", "due")]).await
}

#[tokio::test]
async fn a_recovery_recognizes_a_scheduled_event_whose_time_is_ahead_of_its_commit() -> Result<()> {
    let env = own_table("time ahead", "text").await?;
    let mut relay = env.start_relay().await?;
    env.execute("insert into events (id, aggregate_id) values ('a', 'cancelled'), ('b', 'pending')").await?;
    env.wait_rows("two rows", |rows| rows.len() == 2).await?;
    expect(&env.admin, "scheduled cancel --id a --yes", 0).await?;
    relay.expect_drain().await?;
    let before = env.rows().await?;
    lose_source(&env, Source::Wal).await?;
    expect(&env.admin, "recover", 0).await?;
    assert_eq!(env.rows().await?, before);
    Ok(())
}

#[tokio::test]
async fn a_padded_id_cancels_the_event_with_or_without_the_padding() -> Result<()> {
    for column_type in ["char(12)", "text"] {
        let env = own_table("padded id", column_type).await?;
        let mut relay = env.start_relay().await?;
        env.execute(
            "insert into events (id, aggregate_id) values ('a', '1'); select postrider.cancel('a'::char(12))",
        )
        .await?;
        env.wait_states(&[("1", "cancelled")]).await?;
        relay.expect_drain().await?;
    }
    Ok(())
}

#[tokio::test]
async fn slot_forget_keeps_the_row_of_an_event_that_the_application_has_cancelled() -> Result<()> {
    let env = TestEnv::new("forget cancelled").await?;
    let mut relay = env.start_relay().await?;
    let id = emit(&env, "1", "reminder", TOMORROW).await?;
    env.execute(&format!("select postrider.cancel('{id}')")).await?;
    env.wait_states(&[("1", "cancelled")]).await?;
    relay.expect_drain().await?;
    lose_source(&env, Source::Wal).await?;
    expect(&env.admin, "slot forget --yes", 0).await?;
    env.wait_states(&[("1", "cancelled")]).await.map(drop)
}

#[tokio::test]
async fn each_version_of_a_reused_id_has_its_own_state() -> Result<()> {
    let env = TestEnv::new("versions").await?;
    let mut relay = env.start_relay().await?;
    let id = emit(&env, "1", "reminder", TOMORROW).await?;
    env.execute(&format!("select postrider.cancel('{id}')")).await?;
    env.wait_states(&[("1", "cancelled")]).await?;
    env.execute(&format!(
        "delete from postrider.outbox;
         select postrider.emit('order', '1', 'reminder', '{{}}', id => '{id}', due_at => now() + '1 s')"
    ))
    .await?;
    env.wait_message(&id).await?;
    wait_found(&env.admin, &format!("--id {id}"), &["cancelled", "delivered"]).await?;

    // This cancellation comes after the second event was delivered. The cancelled first event must not prevent the
    // replay.
    env.execute(&format!("select postrider.cancel('{id}')")).await?;
    expect(&env.admin, &format!("replay --id {id}"), 0).await?;
    env.wait_message(&id).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn emitted_lists_an_event_that_is_never_due() -> Result<()> {
    let env = TestEnv::new("never due").await?;
    emit(&env, "1", "reminder", ", due_at => 'infinity'").await?;
    let year = "select extract(year from to_timestamp(due_us / 1000000))::text from postrider.emitted()";
    assert_eq!(env.text(year).await?, "9999");
    Ok(())
}
