//! A replay that is larger than the relay's buffer does not block live events.

use anyhow::{Result, ensure};
use serde_json::Value;
use testenv::consumer::{Queue, QueueKind};

use super::scheduled::operator;
use crate::support::{LIMIT, TestEnv, expect};

/// Fills the outbox with rows that the relay ignores because of `outbox.only`.
async fn with_old_rows(name: &str) -> Result<TestEnv> {
    let mut env = TestEnv::new(name).await?;
    env.set("limits.in_flight_events", "256");
    env.set("outbox.only", "event_version=1");
    env.execute(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, event_version, payload)
         select case when n = 300 then 'order' else 'invoice' end, n, 'old', 2, '{}' from generate_series(1, 300) n",
    )
    .await?;
    Ok(env)
}

#[tokio::test]
async fn events_that_another_exchange_does_not_route_are_counted() -> Result<()> {
    let env = with_old_rows("replay unrouted").await?;
    let mut relay = env.start_relay().await?;
    let audit = env.scope.named("audit");
    let queue = Queue::bound(&env.scope.amqp_url(), &audit, QueueKind::Classic, &audit).await?;
    queue.unbind(&audit, "#").await?;
    queue.bind(&audit, "order.*").await?;
    let command = format!("replay --all --include-filtered --exchange {audit} --json");
    let result: Value = serde_json::from_str(&expect(&operator(&env).await?, &command, 0).await?.0)?;
    assert_eq!(["asked", "unrouted", "parked"].map(|key| result[key].as_u64()), [300, 299, 0].map(Some));
    assert_eq!(queue.wait_take(LIMIT).await?.routing_key, "order.old");
    let only_invoices = format!("replay --aggregate invoice/1 --include-filtered --exchange {audit}");
    let (_, stderr) = expect(&env.admin, &only_invoices, 1).await?;
    ensure!(stderr.contains("1 event reached no queue"), "{stderr}");
    assert!(env.rows().await?.is_empty());
    env.wait_message(&env.write_event().await?).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_cancelled_replay_sends_nothing() -> Result<()> {
    let env = with_old_rows("replay cancel").await?;
    let operator = operator(&env).await?;
    assert_eq!(expect(&operator, "replay --cancel", 0).await?.0, "no replay to cancel\n");
    // No relay runs, so everything is submitted at once.
    let (printed, _) = expect(&operator, "replay --all --include-filtered --no-wait", 0).await?;
    assert_eq!(printed, "asked the relay to send 300 events again\n");
    expect(&operator, "replay --cancel", 0).await?;
    let mut relay = env.start_relay().await?;
    env.wait_acknowledged().await?;
    env.expect_empty_queue().await?;
    env.wait_message(&env.write_event().await?).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_signal_cancels_a_replay() -> Result<()> {
    let env = with_old_rows("replay signal").await?;
    // No relay runs yet, so the command is still waiting when the signal arrives.
    let mut command = env.admin.start(&["replay", "--all", "--include-filtered"])?;
    command.wait_log("asked the relay to send 300 events again", LIMIT).await?;
    assert_eq!(command.terminate(LIMIT).await?.code(), Some(1));
    command.wait_log("the replay was cancelled", LIMIT).await?;
    let mut relay = env.start_relay().await?;
    env.wait_acknowledged().await?;
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}
