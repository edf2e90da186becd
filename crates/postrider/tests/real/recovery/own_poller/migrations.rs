//! A migration that keeps the text of every mapped value leaves no row out, and hides no change of a row.

use anyhow::Result;

use super::preparation::{received, use_status, with_rows};
use super::receipts::set_up;
use super::wait_ids;
use crate::support::{LIMIT, TestEnv};

/// Delivers the rows 1 to 6, and keeps their receipts. Those of 3 and 4 have the form of release 0.9, and those of 5 and 6 that
/// of 0.8. The even rows are then changed. `label` is a copy of the id that no migration touches.
async fn with_receipts(test: &str) -> Result<TestEnv> {
    let mut env = with_rows(test, "(0, 2)").await?;
    env.execute(
        "alter table events add correlation_id text, add causation_id text, add label int,
           add constraint frozen check (status <> 2) not valid",
    )
    .await?;
    use_status(&mut env);
    set_up(&env).await?;
    env.execute("insert into events (id, label) select n, n from generate_series(1, 6) n").await?;
    let mut relay = env.start_relay().await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    assert_eq!(received(&env).await?, "1 2 3 4 5 6");
    env.execute(
        "update postrider.receipt set row_key = row_key - 'origins' where row_key -> 'key' ->> 'id' > '2';
         update postrider.receipt set row_key = row_key - 'columns' where row_key -> 'key' ->> 'id' > '4';
         alter table events drop constraint frozen;
         update events set correlation_id = 'unsent' where id in (2, 4, 6)",
    )
    .await?;
    Ok(env)
}

/// Runs a relay with these further settings of `[outbox]`, and checks which rows it leaves out.
async fn expect_left_out(mut env: TestEnv, settings: &[(&str, &str)], labels: &str) -> Result<()> {
    for (key, value) in settings {
        env.set(&format!("outbox.{key}"), value);
    }
    let mut relay = env.start_relay().await?;
    wait_ids(&env, "postrider.receipt", "").await?;
    relay.expect_drain().await?;
    let unmarked =
        "select coalesce(string_agg(label::text, ' ' order by label), '') from events where status = 0";
    assert_eq!(env.text(unmarked).await?, labels, "{}", relay.log_text());
    env.expect_empty_queue().await
}

#[tokio::test]
async fn receipts_of_every_release_survive_renamed_added_and_retyped_columns() -> Result<()> {
    let env = with_receipts("renamed columns").await?;
    env.execute(
        "alter table events rename id to event_id;
         alter table events rename payload to body;
         alter table events rename correlation_id to note;
         alter table events add traceparent text, add event_version int default 1, drop live,
           alter event_id type text, alter body type jsonb",
    )
    .await?;
    expect_left_out(env, &[("id", "event_id"), ("payload", "body"), ("correlation_id", "note")], "2 4 6")
        .await
}

#[tokio::test]
async fn receipts_that_list_their_columns_survive_reordered_and_dropped_ones() -> Result<()> {
    let env = with_receipts("reordered columns").await?;
    env.execute(
        "alter table events add kind text;
         update events set kind = event_type;
         alter table events drop event_type, drop causation_id;
         alter table events rename kind to event_type",
    )
    .await?;
    expect_left_out(env, &[], "2 4 5 6").await
}

#[tokio::test]
async fn receipts_wait_for_the_settings_that_belong_to_a_migration() -> Result<()> {
    let env = with_receipts("replaced columns").await?;
    env.execute(
        "delete from events where id > 2;
         alter table events add constraint frozen check (status <> 2) not valid",
    )
    .await?;
    let mut relay = env.start_relay().await?;
    env.execute(
        "alter table events drop constraint frozen, add event_version int default 1, add body text, add uid text;
         update events set body = payload, uid = id;
         alter table events drop payload, drop id, drop causation_id, add primary key (uid)",
    )
    .await?;
    relay.wait_log("name the right column", LIMIT).await?;
    relay.kill().await?;
    expect_left_out(env, &[("id", "uid"), ("payload", "body")], "2").await
}
