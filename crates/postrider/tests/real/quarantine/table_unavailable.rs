//! A missing privilege on the quarantine table is fatal. The relay waits out any other failure to access it.

use anyhow::Result;
use testenv::eventually;

use crate::support::{LIMIT, RelayProcess, TestEnv, count_states, wait_fatal_error};

/// An INSERT of an event with a forbidden header.
fn poison(aggregate: &str) -> String {
    format!(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, headers)
         values ('order', '{aggregate}', 'placed', '\"p4yl04d\"', '{{\"CC\": 1}}')"
    )
}

#[tokio::test]
async fn missing_quarantine_privilege_is_fatal() -> Result<()> {
    let env = TestEnv::new("quarantine rights").await?;
    let mut relay = env.start_relay().await?;
    // Use one transaction, so that the event normally arrives before the next privilege check.
    env.execute(&format!("revoke insert on postrider.quarantine from RELAY_ROLE; {}", poison("1"))).await?;
    let error = wait_fatal_error(&mut relay, &["quarantine"]).await?;
    // The INSERT reports the error, unless the periodic check happens to run first.
    let stored = error.text.contains("SQLSTATE 42501") && error.text.contains("store in the quarantine");
    assert!(stored || error.text.contains("lacks a privilege on postrider.quarantine"), "{}", error.text);
    let grant = &env.with_roles("grant select, insert, update, delete on postrider.quarantine to RELAY_ROLE");
    assert!(error.fixes.iter().any(|fix| fix == grant), "{:?}", error.fixes);
    env.wait_slot_free().await?;
    env.apply_fixes(&error).await?;
    let mut relay = env.start_relay().await?;
    env.wait_states(&[("1", "parked")]).await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;

    // Without SELECT the relay cannot tell which aggregates are parked, so it does not start.
    env.execute("revoke select on postrider.quarantine from RELAY_ROLE").await?;
    let mut relay = RelayProcess::start(&env.program)?;
    let error = wait_fatal_error(&mut relay, &["lacks a privilege on postrider.quarantine"]).await?;
    env.wait_slot_free().await?;
    env.apply_fixes(&error).await?;
    env.expect_delivery().await
}

#[tokio::test]
async fn locked_table_does_not_block_other_events_until_the_buffer_is_full() -> Result<()> {
    let mut env = TestEnv::new("quarantine locked").await?;
    env.program =
        env.program.clone().set("limits.in_flight_events", "40").set("quarantine.burst_events", "1000");
    // The relay prunes the quarantine just after it has become ready, and that statement could meet the lock first.
    env.program = env.program.clone().set("quarantine.retention_days", "0");
    let mut relay = env.start_relay().await?;
    let lock = env.scope.connect().await?;
    lock.batch_execute("begin; lock table postrider.quarantine in access exclusive mode").await?;
    env.execute(&poison("0")).await?;
    // Cancel the blocked statement instead of waiting 30 seconds for its timeout.
    let waiting = format!(
        "select coalesce(max(pid), 0)::text from pg_stat_activity
         where datname = '{}' and usename = 'RELAY_ROLE' and wait_event_type = 'Lock'
           and query not like '%acknowledged_lsn%'",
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

    // Other aggregates are still delivered.
    for _ in 0..5 {
        let id = env.write_event().await?;
        env.wait_message(&id).await?;
    }
    // Reading stops when events that wait for the table fill the buffer.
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
    let rows = env.wait_rows("all rows", |rows| rows.len() == 60).await?;
    assert_eq!(count_states(&rows), [("parked", 60)].into());
    relay.wait_ready(LIMIT).await?;
    env.wait_acknowledged().await?;
    assert_eq!(relay.count_lines("the quarantine table is reachable again"), 1, "{}", relay.log_text());
    relay.wait_metric("postrider_in_flight_events", &[], 0.0).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn relay_publishes_nothing_until_it_has_read_the_quarantine() -> Result<()> {
    let env = TestEnv::new("quarantine unread").await?;
    let lock = env.scope.connect().await?;
    lock.batch_execute("begin; lock table postrider.quarantine in access exclusive mode").await?;
    let mut relay = RelayProcess::start(&env.program)?;
    let connected = if testenv::Source::selected() == testenv::Source::Wal {
        "slot streams from"
    } else {
        "has the lease"
    };
    relay.wait_log(connected, LIMIT).await?;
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
