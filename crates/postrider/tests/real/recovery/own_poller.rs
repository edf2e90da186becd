//! Taking over from an application's own poller: marking its rows, and `prune.archive_table`.

mod changed_rows;
mod failing_marks;
mod left_out;
mod migrations;
mod partitions;
mod pollers;
mod preparation;
mod receipts;
mod scenario;

use anyhow::Result;
use testenv::{Scope, eventually};

use crate::support::{LIMIT, TestEnv, expect};

async fn wait_ids(env: &TestEnv, rows: &str, expected: &str) -> Result<()> {
    let query = format!("select coalesce(string_agg(id::text, ' ' order by id), '') from {rows}");
    eventually(format!("{rows} to be {expected}"), LIMIT, async || {
        Ok((env.text(&query).await? == expected).then_some(()))
    })
    .await
}

#[tokio::test]
async fn only_delivered_rows_are_marked_and_marking_never_blocks_delivery() -> Result<()> {
    let mut env = TestEnv::uninitialized(Scope::shared("published at").await?).await?;
    env.execute(
        "create table events (id int primary key, event_type text default 'placed', payload json default '1',
           live boolean default true, sent_at timestamptz);
         insert into events (id, sent_at) values (1, '2020-01-01'), (2, null)",
    )
    .await?;
    for (key, value) in
        [("table", "events"), ("ordered", "false"), ("only", "live=true"), ("published_at", "sent_at")]
    {
        env.set(&format!("outbox.{key}"), value);
    }
    assert!(expect(&env.admin, "init", 1).await?.1.contains("(currently 1): use --existing publish"));
    expect(&env.admin, "init --existing publish", 0).await?;
    assert_eq!(env.next_message().await?.message_id(), "2");
    env.expect_empty_queue().await?;

    // The relay may not update the table yet.
    env.grant().await?;
    let mut relay = env.start_relay().await?;
    relay.wait_log("grant select, update on public.events", LIMIT).await?;
    env.execute(
        "insert into events (id, event_type, live) values (3, null, true), (4, 'a', false), (5, 'a', true)",
    )
    .await?;
    env.wait_message("5").await?;
    env.wait_acknowledged().await?;
    relay.kill().await?;

    env.execute("grant select, update on events to public").await?;
    let mut relay = env.start_relay().await?;
    wait_ids(&env, "events where sent_at > '2021-01-01'", "2 5").await?;
    env.execute("update postrider.quarantine set event_type = 'fixed', routing_key = 'fixed'").await?;
    env.retry("--all").await?;
    wait_ids(&env, "events where sent_at is null", "4").await?;
    assert_eq!(env.next_message().await?.message_id(), "3");
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn boolean_and_epoch_columns_are_marked_in_batches() -> Result<()> {
    let mut env = TestEnv::new("published types").await?;
    env.execute(
        "alter table postrider.outbox add sent boolean default false, add sent_ms bigint;
         grant select, update on postrider.outbox to public;
         select postrider.emit('order', n::text, 'placed', '1') from generate_series(1, 1100) n",
    )
    .await?;
    for (setting, marked) in
        [("sent", "sent"), ("sent_ms::epoch_ms", "sent_ms / 1000 between 1.6e9 and 1e10")]
    {
        env.set("outbox.published_at", setting);
        let mut relay = env.start_relay().await?;
        wait_ids(&env, &format!("postrider.outbox where ({marked}) is not true"), "").await?;
        relay.expect_drain().await?;
    }
    Ok(())
}

#[tokio::test]
async fn pruning_archives_rows_before_it_drops_their_partition() -> Result<()> {
    let tables = format!(
        "{}; create table postrider.outbox_20200101 partition of postrider.outbox
             for values from ('2020-01-01Z') to ('2020-01-02Z')",
        include_str!("../../../../../sql/outbox_partitioned.sql")
    );
    let env = TestEnv::with_tables("archive", &tables, &[("prune.archive_table", "archive")]).await?;
    env.backdate_writes().await?;
    let mut relay = env.start_relay().await?;
    let old = env
        .text("select postrider.emit('order', '1', 'placed', '7', occurred_at => '2020-01-01 12:00Z')::text")
        .await?;
    let recent = env.write_event().await?;
    env.wait_messages([&old, &recent]).await?;
    let prune = "prune --older-than 7d --yes";
    assert!(
        expect(&env.admin, prune, 1).await?.1.contains("create table public.archive (like postrider.outbox)")
    );
    env.execute("create table archive (like postrider.outbox); alter table archive drop payload").await?;
    assert!(expect(&env.admin, prune, 1).await?.1.contains("has no column \"payload\""));
    env.execute("alter table archive add payload json").await?;
    eventually("the partition to be dropped", LIMIT, async || {
        Ok(expect(&env.admin, prune, 0).await?.0.contains("outbox_20200101").then_some(()))
    })
    .await?;
    wait_ids(&env, "archive where payload::text = '7'", &old).await?;
    wait_ids(&env, "postrider.outbox", &recent).await?;
    relay.expect_drain().await
}
