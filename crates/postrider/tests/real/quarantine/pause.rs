//! With scope `halt`, or after too many consecutive failures, the relay pauses instead of quarantining
//! events. It reports `held` and resumes when the cause is fixed.

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use testenv::consumer::Consumer;
use testenv::oracle::Slot;
use testenv::relay::Program;

use crate::support::{LIMIT, RelayProcess, TestEnv, count_states};

fn with_fast_retries(env: &TestEnv) -> Program {
    let program = env.program.clone().set("retry.attempts", "2");
    program.set("retry.first_ms", "20").set("retry.max_ms", "300")
}

/// Checks that readiness is `held` and that the status explains why.
async fn expect_held(relay: &mut RelayProcess, phrase: &str) -> Result<()> {
    relay.wait_reason("held", LIMIT).await?;
    let page = relay.get("/readyz").await?;
    let answer: Value = serde_json::from_str(&page.body)?;
    assert_eq!((page.status, &answer["ready"], &answer["reason"]), (503, &json!(false), &json!("held")));
    let status = relay.status().await?;
    assert!(status["detail"].as_str().is_some_and(|detail| detail.contains(phrase)), "{status}");
    Ok(())
}

/// Writes two events per aggregate, each in its own transaction.
async fn write_pairs(env: &TestEnv, aggregates: u32) -> Result<()> {
    for seq in 1..=2 {
        for aggregate in 1..=aggregates {
            env.execute(&format!(
                "insert into postrider.outbox
                       (aggregate_type, aggregate_id, event_type, payload, aggregate_seq)
                     values ('order', '{aggregate}', 'placed', '\"p4yl04d\"', {seq})"
            ))
            .await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn relay_pauses_at_the_burst_limit_and_resumes_when_the_binding_is_fixed() -> Result<()> {
    let mut env = TestEnv::new("burst").await?;
    env.set("quarantine.auto_retry", "false");
    env.program = with_fast_retries(&env).set("quarantine.burst_events", "50");
    let name = env.name().to_owned();
    env.queue.unbind(&name, "#").await?;
    env.queue.bind(&name, "wrong.#").await?;
    let consumer = Consumer::start(&env.queue).await?;
    let mut relay = env.start_relay().await?;
    write_pairs(&env, 120).await?;
    expect_held(&mut relay, "quarantine.burst_events").await?;
    // Exactly 50 events are quarantined before the pause. Their followers do not count towards the limit.
    relay.wait_metric("postrider_events_quarantined_total", &[("reason", "unrouted")], 50.0).await?;
    relay.wait_log("event held", LIMIT).await?;
    let quarantined = env
        .wait_rows("the followers of the 50", |rows| {
            rows.iter().filter(|row| row["reason"] == "follower").count() == 50
        })
        .await?;
    assert_eq!(quarantined.len(), 100, "50 failed events with one follower each");
    let found = quarantined.iter().filter(|row| row["reason"] == "unrouted").count();
    assert_eq!(found, 50, "{:?}", count_states(&quarantined));
    assert_eq!(consumer.count(), 0);
    expect_held(&mut relay, "quarantine.burst_events").await?;
    assert_eq!(relay.count_lines("event quarantined"), 50);

    env.queue.bind(&name, "order.#").await?;
    relay.wait_ready(LIMIT).await?;
    consumer.wait_distinct(140, LIMIT).await?;
    assert_eq!(relay.count_lines("hold ended: an event was delivered"), 1, "{}", relay.log_text());
    assert_eq!(env.rows().await?.len(), 100, "nothing more was parked");
    env.retry("--all").await?;
    consumer.wait_distinct(240, LIMIT).await?;
    env.wait_acknowledged().await?;
    let rows = env.rows().await?;
    assert_eq!(count_states(&rows), [("delivered", 100)].into());
    relay.wait_metric("postrider_in_flight_events", &[], 0.0).await?;
    relay.wait_metric("postrider_quarantine_events", &[], 0.0).await?;
    expect_pairs_in_order(consumer, 120).await?;
    relay.expect_drain().await
}

/// Checks that both events of each aggregate arrived once and in order.
async fn expect_pairs_in_order(consumer: Consumer, aggregates: usize) -> Result<()> {
    let deliveries = consumer.stop().await?;
    assert_eq!(deliveries.len(), 2 * aggregates, "each once");
    let mut last = std::collections::HashMap::new();
    for delivery in &deliveries {
        let aggregate = delivery.text("aggregate_id").context("an aggregate")?;
        let seq = format!("{:?}", delivery.headers["aggregate_seq"]);
        let before = last.insert(aggregate.to_owned(), seq.clone());
        assert_eq!(before.is_some(), seq == "Long(2)", "{aggregate}: {before:?}, then {seq}");
    }
    assert_eq!(last.len(), aggregates);
    Ok(())
}

#[tokio::test]
async fn halt_scope_stores_nothing_and_blocks_all_events() -> Result<()> {
    let mut env = TestEnv::new("halt").await?;
    env.program = with_fast_retries(&env).set("quarantine.scope", "halt");
    let name = env.name().to_owned();
    env.queue.unbind(&name, "#").await?;
    env.queue.bind(&name, "order.placed").await?;
    let mut relay = env.start_relay().await?;
    let before = env.wait_acknowledged().await?;
    let unrouted = env
        .text(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
             values ('order', '1', 'cancelled', '\"p4yl04d\"') returning id::text",
        )
        .await?;
    expect_held(&mut relay, "quarantine.scope is halt").await?;
    let line = relay.wait_log("event held", LIMIT).await?;
    assert!(line.contains("reason=unrouted") && line.contains("order.cancelled"), "{line}");
    // Events of other aggregates must not overtake the failed one.
    let behind = env.write_event().await?;
    relay.wait_metric("postrider_in_flight_events", &[], 2.0).await?;
    env.expect_empty_queue().await?;
    assert!(env.rows().await?.is_empty());
    relay.wait_metric("postrider_events_held_total", &[("reason", "unrouted")], 1.0).await?;
    relay.wait_metric("postrider_events_quarantined_total", &[], 0.0).await?;
    let slot = Slot::read(&env.sql, &name).await?.context("the slot")?;
    let now = Slot::end(&env.sql, &name).await?;
    assert!(
        before.confirmed_flush_lsn <= slot.confirmed_flush_lsn && slot.confirmed_flush_lsn < now,
        "{slot:?}"
    );

    // The relay retries without an operator's request.
    env.queue.bind(&name, "order.cancelled").await?;
    assert_eq!(env.next_message().await?.message_id(), unrouted);
    assert_eq!(env.next_message().await?.message_id(), behind);
    relay.wait_ready(LIMIT).await?;
    assert_eq!(relay.count_lines("held event delivered"), 1, "{}", relay.log_text());
    env.wait_acknowledged().await?;
    assert!(env.rows().await?.is_empty());
    relay.expect_drain().await
}

#[tokio::test]
async fn relay_resumes_after_a_pause_longer_than_the_confirm_timeout() -> Result<()> {
    let mut env = TestEnv::new("long hold").await?;
    env.set("quarantine.auto_retry", "false");
    let program = env.program.clone().set("retry.attempts", "5").set("retry.max_ms", "1000");
    env.program = program.set("rabbitmq.confirm_timeout_ms", "2000");
    let name = env.name().to_owned();
    let consumer = Consumer::start(&env.queue).await?;
    let mut relay = env.start_relay().await?;
    env.queue.unbind(&name, "#").await?;
    for round in 0..200 {
        for event_type in ["placed", "paid", "packed", "shipped"] {
            env.execute(&format!(
                "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
                     select 'order', 'a' || (random() * 400)::int, '{event_type}', '\"p4yl04d\"'
                     from generate_series(1, 3 + {round} % 2)"
            ))
            .await?;
        }
    }
    expect_held(&mut relay, "quarantine.burst_events").await?;
    // Wait for twice the confirm timeout.
    tokio::time::sleep(std::time::Duration::from_secs(4)).await;
    expect_held(&mut relay, "quarantine.burst_events").await?;
    env.queue.bind(&name, "#").await?;
    env.retry("--all --no-wait").await?;
    relay.wait_ready(LIMIT).await.with_context(|| relay.log_text())?;
    consumer.wait_distinct(2800, LIMIT).await.with_context(|| relay.log_text())?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await
}
