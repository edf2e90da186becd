//! A row that differs from its event is reported, and only `replay` sends it.

use anyhow::Result;
use testenv::eventually;

use super::preparation::{received, use_status, with_rows};
use super::receipts::set_up;
use super::wait_ids;
use crate::support::{LIMIT, TestEnv, expect};

/// Repeats a command until it prints `phrase`. A transaction of another test can keep the relay from passing a row.
async fn wait_output(env: &TestEnv, line: &str, phrase: &str) -> Result<()> {
    eventually(format!("{line} to print {phrase:?}"), LIMIT, async || {
        Ok(expect(&env.admin, line, 0).await?.0.contains(phrase).then_some(()))
    })
    .await
}

#[tokio::test]
async fn a_backfill_does_not_repeat_events_that_were_pending_when_a_type_changed() -> Result<()> {
    let mut env = with_rows("new time type", "(0, 9)").await?;
    env.execute("alter table events add occurred_at timestamp default now()").await?;
    use_status(&mut env);
    set_up(&env).await?;
    // The first row was never read, which gives the command a reason to start a backfill.
    env.execute("update events set status = 0; insert into events values (1), (2)").await?;
    env.execute("alter table events alter occurred_at type timestamptz").await?;
    expect(&env.admin, "init --existing publish", 0).await?;
    let mut relay = env.start_relay().await?;
    env.wait_acknowledged().await?;
    wait_ids(&env, "postrider.receipt", "").await?;
    relay.expect_drain().await?;
    assert_eq!(received(&env).await?, "1 2");

    // This is the record that release 0.9 would have left.
    env.execute(r#"update postrider.relay set skipped = replace(skipped::text, 'set_up": false', 'set_up": true')::jsonb"#).await?;
    let (_, notice) = expect(&env.admin, "init --existing publish", 0).await?;
    assert!(notice.contains("postrider replay"), "{notice}");
    wait_ids(&env, "events where status = 0", "0 1 2").await?;
    env.expect_empty_queue().await
}

#[tokio::test]
async fn a_row_that_is_completed_after_its_insert_is_counted_and_shown() -> Result<()> {
    let mut env = with_rows("late payload", "(0, 2)").await?;
    use_status(&mut env);
    set_up(&env).await?;
    let mut relay = env.start_relay().await?;
    env.execute(
        "begin; insert into events (id, payload) values (1, '{}'), (2, '{}'), (3, '{}'); commit;
         update events set payload = '[1]' where id in (1, 2)",
    )
    .await?;
    relay.wait_metric("postrider_left_out_rows_total", &[], 2.0).await?;
    wait_output(&env, "status", "left out   at least 2 rows of public.events").await?;
    wait_ids(&env, "events where status = 0", "1 2").await?;

    expect(&env.admin, "replay --id 1", 0).await?;
    wait_output(&env, "status", "at least 1 row of").await?;
    expect(&env.admin, "init --existing skip", 0).await?;
    wait_ids(&env, "events where status = 0", "").await?;
    assert!(!expect(&env.admin, "status", 0).await?.0.contains("left out"));
    assert_eq!(received(&env).await?, "1 1 2 3");
    relay.expect_drain().await
}
