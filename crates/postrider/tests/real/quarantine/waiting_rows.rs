//! What `prune` and `outbox.published_at` do with the outbox rows of spilled and scheduled events.

use anyhow::Result;
use testenv::consumer::{Consumer, Queue, QueueKind, Value};
use testenv::eventually;

use crate::support::{LIMIT, TestEnv, expect};

/// Runs a relay and `prune` until `query` returns `expected`.
async fn prune_until(env: &TestEnv, query: &str, expected: &str) -> Result<()> {
    eventually(format!("{query} to return {expected}"), LIMIT, async || {
        // A relay stores a checkpoint when it stops, and otherwise only every 30 seconds.
        let mut relay = env.start_relay().await?;
        env.wait_acknowledged().await?;
        relay.expect_drain().await?;
        expect(&env.admin, "prune --older-than 1d --yes", 0).await?;
        Ok((env.text(query).await? == expected).then_some(()))
    })
    .await
}

async fn wait_text(env: &TestEnv, query: &str, expected: &str) -> Result<()> {
    let matches = async || Ok((env.text(query).await? == expected).then_some(()));
    eventually(format!("{query} to return {expected}"), LIMIT, matches).await
}

#[tokio::test]
async fn spilled_and_scheduled_events_are_marked_only_after_their_delivery() -> Result<()> {
    let mut env = TestEnv::new("waiting rows").await?;
    env.backdate_writes().await?;
    env.execute(
        "alter table postrider.outbox add sent boolean; grant select, update on postrider.outbox to public",
    )
    .await?;
    env.set("outbox.published_at", "sent");
    env.set("limits.in_flight_events", "100");
    env.set("limits.spill_bytes", "100000000");
    let (url, name) = (env.scope.amqp_url(), env.scope.named("full"));
    let rejects = [("x-max-length", Value::Long(0)), ("x-overflow", Value::Text("reject-publish".into()))];
    let full = Queue::declare(&url, &name, QueueKind::Classic, &rejects).await?;
    env.execute(&format!(
        "select postrider.emit('spilled', '1', 'placed', '{{}}', exchange => '', routing_key => '{name}',
           occurred_at => '2020-01-01') from generate_series(1, 300);
         select postrider.emit('scheduled', '1', 'reminder', '{{}}', due_at => now() + interval '1 day');
         select postrider.emit('delivered', '1', 'placed', '{{}}', occurred_at => '2020-01-01')"
    ))
    .await?;
    let marked =
        "select coalesce(string_agg(distinct aggregate_type, ' '), '') from postrider.outbox where sent";
    let mut relay = env.start_relay().await?;
    wait_text(&env, marked, "delivered").await?;
    relay.expect_drain().await?;
    prune_until(&env, "select count(*)::text from postrider.outbox", "301").await?;
    assert_eq!(env.text(marked).await?, "");

    let mut relay = env.start_relay().await?;
    expect(&env.admin, "scheduled send --all", 0).await?;
    wait_text(&env, marked, "scheduled").await?;
    relay.expect_drain().await?;
    full.delete().await?;
    let queue = Queue::declare(&url, &name, QueueKind::Classic, &[]).await?;
    let consumer = Consumer::start(&queue).await?;
    let mut relay = env.start_relay().await?;
    consumer.wait_distinct(300, LIMIT).await?;
    wait_text(&env, "select count(*)::text from postrider.outbox where sent", "301").await?;
    relay.expect_drain().await?;
    queue.delete().await
}

#[tokio::test]
async fn a_scheduled_event_outlives_its_daily_partition() -> Result<()> {
    let tables = format!(
        "{}; create table postrider.outbox_20200101 partition of postrider.outbox
             for values from ('2020-01-01Z') to ('2020-01-02Z')",
        include_str!("../../../../../sql/outbox_partitioned.sql")
    );
    let env = TestEnv::with_tables("scheduled partition", &tables, &[]).await?;
    let id = env
        .text(
            "select postrider.emit('order', '1', 'reminder', '7', occurred_at => '2020-01-01 12:00Z',
               due_at => now() + interval '1 year')::text",
        )
        .await?;
    // A row is pruned only if it was also written long ago.
    env.execute("update postrider.outbox set insert_order = extract(epoch from occurred_at) * 1000000")
        .await?;
    prune_until(&env, "select (to_regclass('postrider.outbox_20200101') is null)::text", "true").await?;
    let mut relay = env.start_relay().await?;
    expect(&env.admin, "scheduled send --all", 0).await?;
    assert_eq!(env.wait_message(&id).await?.body, b"7");
    relay.expect_drain().await
}
