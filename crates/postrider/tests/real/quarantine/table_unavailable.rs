//! The quarantine out of reach: a missing right is a stop, anything else an outage that ends by itself.

use anyhow::Result;
use testenv::eventually;

use crate::support::{LIMIT, RelayProcess, TestEnv, count_states, wait_fatal_error};

/// The statement that writes a poisonous event of this aggregate.
fn poison(aggregate: &str) -> String {
    format!(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, headers)
         values ('order', '{aggregate}', 'placed', '\"p4yl04d\"', '{{\"CC\": 1}}')"
    )
}

#[tokio::test]
async fn a_right_that_is_missing_is_a_stop() -> Result<()> {
    let env = TestEnv::new("quarantine rights").await?;
    let mut relay = env.start_relay().await?;
    // In one transaction: an event that is delivered after the revoke has a check of the rights behind it.
    env.execute(&format!("revoke insert on postrider.quarantine from postrider_relay; {}", poison("1")))
        .await?;
    let stop = wait_fatal_error(&mut relay, &["quarantine"]).await?;
    // The store says it, unless the check of an idle relay falls just between.
    let stored = stop.text.contains("SQLSTATE 42501") && stop.text.contains("store in the quarantine");
    assert!(stored || stop.text.contains("lacks a right on postrider.quarantine"), "{}", stop.text);
    let grant = "grant select, insert, update, delete on postrider.quarantine to postrider_relay";
    assert!(stop.fixes.iter().any(|fix| fix == grant), "{:?}", stop.fixes);
    env.wait_slot_free().await?;
    env.apply_fixes(&stop).await?;
    let mut relay = env.start_relay().await?;
    env.wait_states(&[("1", "parked")]).await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;

    // Without the right to read it no event can be judged: the same at the start.
    env.execute("revoke select on postrider.quarantine from postrider_relay").await?;
    let mut relay = RelayProcess::start(&env.rig.program)?;
    let stop = wait_fatal_error(&mut relay, &["lacks a right on postrider.quarantine"]).await?;
    env.wait_slot_free().await?;
    env.apply_fixes(&stop).await?;
    env.expect_delivery().await
}

#[tokio::test]
async fn a_table_that_does_not_answer_is_an_outage_and_others_flow() -> Result<()> {
    let mut env = TestEnv::new("quarantine locked").await?;
    env.rig.program =
        env.rig.program.clone().set("limits.in_flight_events", "40").set("quarantine.burst_events", "1000");
    let mut relay = env.start_relay().await?;
    let lock = env.rig.sql().await?;
    lock.batch_execute("begin; lock table postrider.quarantine in access exclusive mode").await?;
    env.execute(&poison("0")).await?;
    // What would end by the server's limit in half a minute ends now.
    let waiting = format!(
        "select coalesce(max(pid), 0)::text from pg_stat_activity
         where datname = '{}' and usename = 'postrider_relay' and wait_event_type = 'Lock'",
        env.name()
    );
    let pid = eventually("the store to wait", LIMIT, async || {
        Ok(Some(env.text(&waiting).await?).filter(|pid| pid != "0"))
    })
    .await?;
    env.execute(&format!("select pg_cancel_backend({pid})")).await?;
    relay.wait_reason("postgres", LIMIT).await?;
    let line = relay.wait_log("the quarantine table does not answer", LIMIT).await?;
    assert!(line.contains("WARN") && line.contains("store in the quarantine"), "{line}");
    let status = relay.status().await?;
    let detail = status["detail"].as_str().unwrap_or_default();
    assert!(detail.contains("the quarantine table does not answer"), "{status}");

    // The slot streams, and others flow.
    for _ in 0..5 {
        let id = env.write_event().await?;
        env.wait_message(&id).await?;
    }
    // Until the limits are full of what waits for the table.
    for aggregate in 1..60 {
        env.execute(&poison(&aggregate.to_string())).await?;
    }
    relay.wait_metric("postrider_in_flight_events", &[], 40.0).await?;
    let id = env.write_event().await?;
    relay.wait_reason("postgres", LIMIT).await?;
    env.expect_empty_queue().await?;
    relay.wait_metric("postrider_events_quarantined_total", &[], 0.0).await?;

    lock.batch_execute("rollback").await?;
    env.wait_message(&id).await?;
    let rows = env.wait_rows("all of them", |rows| rows.len() == 60).await?;
    assert_eq!(count_states(&rows), [("parked", 60)].into());
    relay.wait_ready(LIMIT).await?;
    env.wait_acknowledged().await?;
    assert_eq!(relay.count_lines("the quarantine table answers again"), 1, "{}", relay.log_text());
    relay.wait_metric("postrider_in_flight_events", &[], 0.0).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_relay_that_cannot_read_it_yet_is_not_ready_and_reads_nothing_else() -> Result<()> {
    let env = TestEnv::new("quarantine unread").await?;
    let lock = env.rig.sql().await?;
    lock.batch_execute("begin; lock table postrider.quarantine in access exclusive mode").await?;
    let mut relay = RelayProcess::start(&env.rig.program)?;
    relay.wait_log("slot streams from", LIMIT).await?;
    relay.wait_log("connected to RabbitMQ, publishing", LIMIT).await?;
    let id = env.write_event().await?;
    relay.wait_reason("postgres", LIMIT).await?;
    let status = relay.status().await?;
    assert_eq!(status["detail"], "the quarantine table has not answered yet", "{status}");
    env.expect_empty_queue().await?;
    lock.batch_execute("rollback").await?;
    env.wait_message(&id).await?;
    relay.wait_ready(LIMIT).await?;
    relay.expect_drain().await
}
