//! Unroutable events under each value of `quarantine.unrouted`, and with `rabbitmq.optional_keys`.

use anyhow::{Result, ensure};
use serde_json::json;
use testenv::consumer::{Queue, QueueKind};

use crate::support::{LIMIT, RelayProcess, TestEnv, expect};

/// Binds `order.placed` only, so that `order.cancelled` is unroutable.
async fn setup(unrouted: &str) -> Result<TestEnv> {
    let mut env = TestEnv::new(&format!("unrouted {unrouted}")).await?;
    env.program = env
        .program
        .clone()
        .set("quarantine.unrouted", unrouted)
        .set("retry.attempts", "2")
        .set("retry.first_ms", "20")
        .set("retry.max_ms", "300");
    env.queue.unbind(env.name(), "#").await?;
    env.queue.bind(env.name(), "order.placed").await?;
    Ok(env)
}

/// Writes one event of this aggregate and returns its id.
async fn write(env: &TestEnv, aggregate: &str, event_type: &str) -> Result<String> {
    env.text(&format!(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
             values ('order', '{aggregate}', '{event_type}', '\"p4yl04d\"') returning id::text"
    ))
    .await
}

/// Checks that the route and the fix are logged once.
async fn expect_hint(relay: &RelayProcess) -> Result<()> {
    let line = relay.wait_log("unroutable: events of this route go to quarantine", LIMIT).await?;
    for part in [
        "order.cancelled",
        "no queue is bound",
        "rabbitmq.optional_keys",
        "postrider quarantine retry --reason unrouted",
    ] {
        assert!(line.contains(part), "expected {part:?} in {line}");
    }
    assert_eq!(
        relay.count_lines("unroutable: events of this route go to quarantine"),
        1,
        "{}",
        relay.log_text()
    );
    assert_eq!(relay.count_lines("its events wait and are tried again"), 1, "{}", relay.log_text());
    Ok(())
}

#[tokio::test]
async fn key_policy_parks_the_aggregate() -> Result<()> {
    let mut env = setup("key").await?;
    env.set("quarantine.auto_retry", "false");
    let mut relay = env.start_relay().await?;
    let placed = write(&env, "1", "placed").await?;
    write(&env, "1", "cancelled").await?;
    write(&env, "1", "placed").await?;
    let rows = env.wait_states(&[("1", "parked"), ("1", "parked")]).await?;
    assert_eq!(
        (&rows[0]["reason"], &rows[0]["scope"], &rows[0]["attempts"]),
        (&json!("unrouted"), &json!("key"), &json!(2))
    );
    assert_eq!((&rows[1]["reason"], &rows[1]["scope"]), (&json!("follower"), &json!("key")));
    expect_hint(&relay).await?;
    assert_eq!(env.next_message().await?.message_id(), placed);
    // The route is known to be unroutable, so later events skip the retries.
    write(&env, "2", "cancelled").await?;
    let other = write(&env, "3", "placed").await?;
    env.wait_states(&[("1", "parked"), ("1", "parked"), ("2", "parked")]).await?;
    assert_eq!(env.next_message().await?.message_id(), other);
    env.wait_acknowledged().await?;
    relay.wait_ready(LIMIT).await?;
    relay.wait_metric("postrider_events_unrouted_total", &[], 0.0).await?;
    expect_hint(&relay).await?;
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn event_policy_parks_only_the_event() -> Result<()> {
    let mut env = setup("event").await?;
    env.set("quarantine.auto_retry", "false");
    let mut relay = env.start_relay().await?;
    let before = write(&env, "1", "placed").await?;
    let cancelled = write(&env, "1", "cancelled").await?;
    let behind = write(&env, "1", "placed").await?;
    assert_eq!(env.next_message().await?.message_id(), before);
    assert_eq!(env.next_message().await?.message_id(), behind);
    let rows = env.wait_states(&[("1", "parked")]).await?;
    assert_eq!((&rows[0]["reason"], &rows[0]["scope"]), (&json!("unrouted"), &json!("event")));
    assert_eq!(rows[0]["message_id"], cancelled.as_str());
    expect_hint(&relay).await?;
    env.wait_acknowledged().await?;
    relay.wait_metric("postrider_quarantine_events", &[], 1.0).await?;
    relay.expect_quarantined(1, 0).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn accept_policy_acknowledges_and_counts_the_event() -> Result<()> {
    let env = setup("accept").await?;
    let mut relay = env.start_relay().await?;
    let before = write(&env, "1", "placed").await?;
    write(&env, "1", "cancelled").await?;
    let behind = write(&env, "1", "placed").await?;
    assert_eq!(env.next_message().await?.message_id(), before);
    assert_eq!(env.next_message().await?.message_id(), behind);
    env.wait_acknowledged().await?;
    assert!(env.rows().await?.is_empty());
    relay.wait_metric("postrider_events_unrouted_total", &[], 1.0).await?;
    relay.wait_metric("postrider_events_published_total", &[], 2.0).await?;
    expect_hint(&relay).await?;
    write(&env, "2", "cancelled").await?;
    env.wait_acknowledged().await?;
    relay.wait_metric("postrider_events_unrouted_total", &[], 2.0).await?;
    relay.wait_ready(LIMIT).await?;
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn only_the_optional_keys_need_no_subscriber() -> Result<()> {
    let mut env = setup("key").await?;
    let mut relay = env.start_relay().await?;
    let mut held_up = Vec::new();
    for aggregate in ["1", "2"] {
        write(&env, aggregate, "issued").await?;
        held_up.push(write(&env, aggregate, "placed").await?);
    }
    env.wait_states(&[("1", "parked"), ("1", "parked"), ("2", "parked"), ("2", "parked")]).await?;
    relay.expect_drain().await?;

    let (_, error) =
        expect(&env.admin.clone().set("rabbitmq.optional_keys", "order.iss*"), "config", 2).await?;
    assert!(error.contains("whole words"), "{error}");
    // The automatic retry frees the quarantined events. An optional key that has a queue is delivered as before.
    env.set("rabbitmq.optional_keys", "*.issued, order.placed");
    let mut relay = env.start_relay().await?;
    env.wait_messages(&held_up).await?;
    write(&env, "3", "issued").await?;
    let behind = write(&env, "3", "placed").await?;
    assert_eq!(env.next_message().await?.message_id(), behind);
    relay.wait_metric("postrider_events_unrouted_total", &[], 3.0).await?;
    assert_eq!(relay.count_lines("so its events are dropped"), 1, "{}", relay.log_text());

    ensure!(expect(&env.admin, "replay --aggregate order/3", 0).await?.0.contains("or need no subscriber"));
    assert_eq!(env.next_message().await?.message_id(), behind);
    // A repair must reach its queue, whatever the key.
    expect(&env.admin, "replay --aggregate order/3 --type issued --queue absent --bind #", 1).await?;

    write(&env, "4", "cancelled").await?;
    write(&env, "4", "placed").await?;
    relay.wait_log("event quarantined", LIMIT).await?;
    relay.wait_metric("postrider_quarantine_events", &[], 2.0).await?;
    relay.wait_metric("postrider_events_unrouted_total", &[], 3.0).await?;
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn suggested_alternate_exchange_receives_the_event() -> Result<()> {
    let env = setup("key").await?;
    let (ctl, unrouted) = (env.scope.ctl(), env.scope.named("unrouted"));
    // A topic exchange with a `#` binding behaves like the suggested fanout exchange.
    let kept = Queue::bound(env.queue.url(), &unrouted, QueueKind::Classic, &unrouted).await?;
    let definition = format!("{{\"alternate-exchange\":\"{unrouted}\"}}");
    let pattern = format!("^{}$", env.name());
    ctl.run(&["set_policy", &unrouted, &pattern, &definition, "--apply-to", "exchanges"]).await?;
    let mut relay = env.start_relay().await?;
    let id = write(&env, "1", "cancelled").await?;
    let delivery = kept.wait_take(LIMIT).await?;
    assert_eq!((delivery.message_id(), &*delivery.routing_key), (&*id, "order.cancelled"));
    env.wait_acknowledged().await?;
    relay.wait_metric("postrider_events_published_total", &[], 1.0).await?;
    relay.wait_metric("postrider_events_retried_total", &[], 0.0).await?;
    assert!(env.rows().await?.is_empty());
    relay.expect_drain().await?;
    ctl.run(&["clear_policy", &unrouted]).await.map(drop)
}
