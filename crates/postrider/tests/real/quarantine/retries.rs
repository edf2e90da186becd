//! Retries that fail, are cancelled or are interrupted by shutdown, and the retention of finished rows.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use nix::sys::signal::Signal;
use serde_json::json;
use testenv::consumer::{Consumer, Queue, QueueKind, Value};
use testenv::relay::Program;
use testenv::{Direction, Link, Protocol, eventually};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::support::{LIMIT, RelayProcess, TestEnv, count_states, expect, states};

/// Binds the queue to `order.#` only, and quarantines unroutable events after one attempt.
pub(super) async fn setup(test: &str) -> Result<TestEnv> {
    let mut env = TestEnv::new(test).await?;
    env.program = env.program.clone().set("retry.attempts", "1");
    env.queue.unbind(env.name(), "#").await?;
    env.queue.bind(env.name(), "order.#").await?;
    Ok(env)
}

/// Writes `events` events for each of `aggregates` aggregates in one transaction.
pub(super) async fn write(env: &TestEnv, aggregates: u32, events: u32, routing_key: &str) -> Result<()> {
    env.execute(&format!(
        "insert into postrider.outbox
               (aggregate_type, aggregate_id, event_type, payload, aggregate_seq, routing_key)
             select 'order', a::text, 'placed', '\"p4yl04d\"', n, '{routing_key}'
             from generate_series(1, {events}) n, generate_series(1, {aggregates}) a order by n, a"
    ))
    .await
}

#[tokio::test]
async fn second_failure_during_a_retry_parks_the_remaining_events() -> Result<()> {
    let mut env = setup("second poison").await?;
    env.set("quarantine.auto_retry", "false");
    let mut relay = env.start_relay().await?;
    for (seq, routing_key) in [(1, "first"), (2, "order.a"), (3, "second"), (4, "order.a")] {
        env.execute(&format!(
            "insert into postrider.outbox
                   (aggregate_type, aggregate_id, event_type, payload, aggregate_seq, routing_key)
                 values ('order', '1', 'placed', '\"p4yl04d\"', {seq}, '{routing_key}')"
        ))
        .await?;
    }
    env.wait_states(&[("1", "parked"); 4]).await?;
    assert_eq!(relay.count_lines("event quarantined"), 1, "{}", relay.log_text());
    env.queue.bind(env.name(), "first").await?;
    let (printed, _) = expect(&env.admin, "quarantine retry --all", 1).await?;
    assert!(printed.ends_with("2 delivered, 2 quarantined again\n"), "{printed}");
    let rows = env.wait_states(&[("1", "delivered"), ("1", "delivered"), ("1", "parked"), ("1", "parked")]);
    let rows = rows.await?;
    assert_eq!((&rows[2]["reason"], &rows[2]["attempts"]), (&json!("unrouted"), &json!(1)));
    assert_eq!((&rows[3]["reason"], &rows[3]["attempts"]), (&json!("follower"), &json!(0)));
    for seq in [1, 2] {
        assert_eq!(env.next_message().await?.headers["aggregate_seq"], Value::Long(seq));
    }
    env.expect_empty_queue().await?;
    // The aggregate is still parked, so its next event is quarantined too.
    write(&env, 1, 1, "order.a").await?;
    env.wait_rows("a fifth row", |rows| rows.len() == 5).await?;
    env.queue.bind(env.name(), "second").await?;
    env.retry("--reason unrouted").await?;
    for seq in [3, 4, 1] {
        assert_eq!(env.next_message().await?.headers["aggregate_seq"], Value::Long(seq));
    }
    relay.wait_metric("postrider_quarantine_events", &[], 0.0).await?;
    relay.expect_drain().await
}

/// Binds a full queue to the routing key `nowhere`, so that the broker nacks events on that route.
pub(super) async fn full_queue(env: &TestEnv) -> Result<Queue> {
    let arguments =
        [("x-max-length", Value::Long(1)), ("x-overflow", Value::Text("reject-publish".to_owned()))];
    let name = env.scope.named("full");
    let full = Queue::declare(env.queue.url(), &name, QueueKind::Classic, &arguments).await?;
    full.bind(env.name(), "filler").await?;
    full.bind(env.name(), "nowhere").await?;
    env.execute(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, routing_key)
             values ('order', '9', 'placed', '\"p4yl04d\"', 'filler')",
    )
    .await?;
    let taken = async || Ok((full.depth().await? == 1).then_some(()));
    eventually("the queue to be full", LIMIT, taken).await?;
    Ok(full)
}

#[tokio::test]
async fn retry_into_a_full_queue_can_be_cancelled() -> Result<()> {
    let mut env = setup("called back").await?;
    env.set("quarantine.auto_retry", "false");
    let mut relay = env.start_relay().await?;
    write(&env, 1, 3, "nowhere").await?;
    env.wait_states(&[("1", "parked"); 3]).await?;
    let full = full_queue(&env).await?;
    env.retry("--all --no-wait").await?;
    env.wait_states(&[("1", "released"); 3]).await?;
    eventually("a refusal", LIMIT, async || {
        let refused =
            relay.metrics().await?.sum("postrider_events_retried_total", &[("reason", "nacked")])?;
        Ok((refused > 0.0).then_some(()))
    })
    .await?;
    relay.wait_log("RabbitMQ refuses events of this route", LIMIT).await?;
    let (printed, _) = expect(&env.admin, "quarantine park --aggregate order/1", 0).await?;
    assert!(printed.starts_with("request 2: park 3 events, with 1 aggregate\n"), "{printed}");
    assert!(printed.ends_with("\n3 quarantined\n"), "{printed}");
    let (printed, _) = expect(&env.admin, "quarantine park --all", 0).await?;
    assert_eq!(printed, "nothing to park: no such event is retrying\n");
    // The aggregate is parked again, so its next event is quarantined too.
    write(&env, 1, 1, "order.late").await?;
    let rows = env.wait_states(&[("1", "parked"); 4]).await?;

    // Retry again, and discard the first event while it is being sent.
    env.retry("--all --no-wait").await?;
    env.wait_states(&[("1", "released"); 4]).await?;
    let position = rows[0]["position"].as_str().context("a position")?;
    let (_, stderr) = expect(&env.admin, &format!("quarantine discard --position {position}"), 2).await?;
    assert!(stderr.contains("discarding loses 1 event of 1 aggregate"), "{stderr}");
    let args = format!("quarantine discard --position {position} --yes");
    let (printed, _) = expect(&env.admin, &args, 0).await?;
    assert!(printed.ends_with("\n1 discarded\n"), "{printed}");
    env.expect_empty_queue().await?;
    // Bind before unbinding, because an unroutable event would end the retry. While both queues are bound,
    // nacked events are resent and arrive as duplicates.
    env.queue.bind(env.name(), "nowhere").await?;
    full.unbind(env.name(), "nowhere").await?;
    let mut arrived = Vec::new();
    while arrived.len() < 3 {
        arrived.push(env.next_message().await?.headers["aggregate_seq"].clone());
        arrived.dedup();
    }
    assert_eq!(arrived, [2, 3, 1].map(Value::Long));
    env.wait_states(&[("1", "discarded"), ("1", "delivered"), ("1", "delivered"), ("1", "delivered")])
        .await?;
    relay.wait_metric("postrider_quarantine_events", &[], 0.0).await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    full.delete().await
}

#[tokio::test]
async fn finished_rows_are_deleted_after_the_retention_period() -> Result<()> {
    let mut env = setup("retention").await?;
    env.set("quarantine.auto_retry", "false");
    let row = |index: u32, state: &str, days: u32| {
        format!(
            "('{}', '0/A0', {index}, '{state}', 'event', 'unrouted', '', 1, now(), now() - interval '{days} days')",
            env.name()
        )
    };
    let rows = [row(0, "delivered", 3), row(1, "discarded", 3), row(2, "delivered", 1), row(3, "parked", 3)];
    env.execute(&format!(
        "insert into postrider.quarantine (slot, commit_lsn, index, state, scope, reason, detail, attempts,
               committed_at, changed_at) values {}",
        rows.join(", ")
    ))
    .await?;
    let mut keeps = RelayProcess::start(&env.program.clone().set("quarantine.retention_days", "0"))?;
    keeps.wait_ready(LIMIT).await?;
    write(&env, 1, 1, "order.a").await?;
    env.next_message().await?;
    keeps.expect_drain().await?;
    assert_eq!(env.rows().await?.len(), 4, "a retention of 0 days keeps rows forever");
    let mut relay = RelayProcess::start(&env.program.clone().set("quarantine.retention_days", "2"))?;
    let left = env.wait_rows("the old ones deleted", |rows| rows.len() == 2).await?;
    assert_eq!((&left[0]["index"], &left[1]["index"]), (&json!(2), &json!(3)));
    relay.wait_log("older than quarantine.retention_days", LIMIT).await?;
    relay.expect_drain().await
}

/// Stalls `link` once the relay has published `count` more messages, and before the last of them is confirmed. The
/// receiver completes at that moment.
pub(super) fn stall_after_publishing(link: &Arc<Link>, mut count: u32) -> oneshot::Receiver<()> {
    let (sender, stalled) = oneshot::channel();
    let (mut sender, weak_link) = (Some(sender), Arc::downgrade(link));
    // This only watches for `basic.publish`, and never cuts.
    link.cut_inside_frame(Direction::ToServer, move |frame| {
        count = count.saturating_sub(u32::from(frame.is_method(60, 40)));
        if count == 0
            && let Some(sender) = sender.take()
            && let Some(link) = weak_link.upgrade()
        {
            link.stall();
            let _ = sender.send(());
        }
        false
    });
    stalled
}

#[tokio::test]
async fn next_relay_continues_an_interrupted_retry() -> Result<()> {
    let mut env = setup("drained release").await?;
    env.set("quarantine.auto_retry", "false");
    let mut relay = env.start_relay().await?;
    write(&env, 40, 20, "nowhere").await?;
    env.wait_rows("all rows", |rows| rows.len() == 800).await?;
    relay.expect_drain().await?;
    env.queue.bind(env.name(), "nowhere").await?;
    // The next relay reads the request. The stalled link keeps it in the middle of the retry until it is draining.
    expect(&env.admin, "quarantine retry --all --no-wait", 0).await?;
    let consumer = Consumer::start(&env.queue).await?;
    let link = Arc::new(Link::start(env.scope.addresses().rabbitmq_port, Protocol::Amqp)?);
    let slow: Program = env
        .program
        .clone()
        .set("rabbitmq.url", link.through(&env.scope.amqp_url()))
        .set("limits.events_per_second", "200")
        .set("limits.drain_timeout_ms", "120000");
    let stalled = stall_after_publishing(&link, 200);
    let mut relay = RelayProcess::start(&slow)?;
    timeout(LIMIT, stalled).await.with_context(|| relay.log_text())??;
    // A new event must wait behind the rows that are being retried.
    write(&env, 1, 1, "order.late").await?;
    relay.signal(Signal::SIGTERM)?;
    relay.wait_reason("draining", LIMIT).await?;
    link.resume();
    relay.expect_exit(0).await?;
    let rows = env.rows().await?;
    let counts = count_states(&rows);
    let delivered = counts["delivered"];
    assert!((200..800).contains(&delivered), "expected a partial retry: {counts:?}");
    consumer.wait_distinct(delivered, LIMIT).await?;
    assert_eq!(consumer.distinct(), delivered, "every confirmed event is marked as delivered");
    assert_eq!(counts.get("released").copied().unwrap_or(0) + delivered, rows.len(), "{counts:?}");

    let mut relay = env.start_relay().await?;
    consumer.wait_distinct(801, LIMIT).await?;
    env.wait_rows("all delivered", |rows| states(rows).iter().all(|row| row.1 == "delivered")).await?;
    env.wait_acknowledged().await?;
    let deliveries = consumer.stop().await?;
    assert_eq!(deliveries.len(), 801, "nothing twice");
    for aggregate in 1..=40 {
        let aggregate = aggregate.to_string();
        let own = deliveries.iter().filter(|one| one.text("aggregate_id") == Some(&aggregate));
        let seq: Vec<_> = own.map(|one| one.headers["aggregate_seq"].clone()).collect();
        let late = (aggregate == "1").then_some(1);
        assert_eq!(seq, (1..=20).chain(late).map(Value::Long).collect::<Vec<_>>(), "{aggregate}");
    }
    relay.expect_drain().await
}

#[tokio::test]
async fn events_without_an_aggregate_are_independent() -> Result<()> {
    let env = setup("no aggregate").await?;
    env.execute("alter table postrider.outbox alter column aggregate_id drop not null").await?;
    let mut relay = env.start_relay().await?;
    for _ in 0..2 {
        env.execute(
            "insert into postrider.outbox (aggregate_type, event_type, payload)
                 values ('order', 'placed', '\"p4yl04d\"')",
        )
        .await?;
    }
    let rows = env.wait_states(&[("", "parked"), ("", "parked")]).await?;
    for row in &rows {
        assert_eq!((&row["reason"], &row["scope"]), (&json!("null_column"), &json!("key")), "not a follower");
        assert_eq!((&row["aggregate_key"], &row["aggregate_type"]), (&json!(null), &json!(null)));
        assert_eq!(row["outbox_row"]["aggregate_type"], "order", "{row}");
    }
    relay.wait_metric("postrider_quarantine_events", &[], 2.0).await?;
    relay.expect_quarantined(2, 0).await?;
    let position = rows[0]["position"].as_str().context("a position")?;
    env.execute(&format!(
        "update postrider.quarantine set routing_key = 'order.edited'
             where regexp_replace(commit_lsn::text, '/0+(?=.)', '/') || '/' || index = '{position}'"
    ))
    .await?;
    env.retry(&format!("--position {position}")).await?;
    let delivery = env.next_message().await?;
    assert_eq!(delivery.message_id(), rows[0]["message_id"].as_str().context("an id")?);
    assert_eq!((delivery.text("postrider_position"), &*delivery.body), (Some(position), &b"\"p4yl04d\""[..]));
    env.wait_states(&[("", "delivered"), ("", "parked")]).await?;
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}
