//! A running relay executes an operator's retry and discard requests.

use anyhow::{Context as _, Result};
use testenv::eventually;

use crate::support::{LIMIT, MARKER, RelayProcess, TestEnv, expect};

impl TestEnv {
    /// Commits an event of the aggregate order/42 for `exchange`, and returns its id.
    async fn write_to_exchange(&self, exchange: &str) -> Result<String> {
        self
            .text(&format!(
                "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, exchange)
                 values ('order', '42', 'placed', '{{\"note\": \"{MARKER}\"}}', '{exchange}') returning id::text"
            ))
            .await
    }

    async fn wait_parked(&self, events: i64) -> Result<()> {
        let parked = "select count(*) from postrider.quarantine where state = 'parked'";
        eventually(format!("{events} parked events"), LIMIT, async || {
            let count: i64 = self.sql.query_one(parked, &[]).await?.get(0);
            Ok((count == events).then_some(()))
        })
        .await
    }

    async fn expect_message(&self, id: &str) -> Result<()> {
        let message = self.next_message().await?;
        anyhow::ensure!(message.message_id() == id, "expected {id}: {message:?}");
        Ok(())
    }
}

#[tokio::test]
async fn relay_retries_repaired_events_and_skips_discarded_ones() -> Result<()> {
    let mut env = TestEnv::with_operator("quarantine relay").await?;
    env.set("quarantine.auto_retry", "false");
    env.program = env.program.clone().set("retry.attempts", "1");
    let (name, missing) = (env.name(), env.scope.named("missing"));
    let mut relay = env.start_relay().await?;
    // A missing exchange closes the channel. The event is quarantined along with its two followers.
    let poison = env.write_to_exchange(&missing).await?;
    let second = env.write_to_exchange(name).await?;
    let third = env.write_to_exchange(name).await?;
    env.wait_parked(3).await.with_context(|| relay.log_text())?;
    env.expect_empty_queue().await?;

    // A retry without a fix parks all three again.
    let (printed, stderr) = expect(&env.operator(), "quarantine retry --aggregate order/42", 1).await?;
    assert!(printed.ends_with("\n3 quarantined again\n"), "{printed}");
    assert!(
        printed.contains("\tchannel_closed: ") && stderr.contains("3 events failed"),
        "{printed}{stderr}"
    );
    let repair = format!("update postrider.quarantine set exchange = '{name}' where message_id = '{poison}'");
    env.operator_sql().await?.batch_execute(&repair).await?;
    let (printed, _) = expect(&env.operator(), "quarantine retry --reason channel_closed", 0).await?;
    assert!(printed.starts_with("request 2: retry 1 event, and 2 events that wait behind them"), "{printed}");
    assert!(printed.ends_with("\n3 delivered\n"), "{printed}");
    for id in [&poison, &second, &third] {
        env.expect_message(id).await?;
    }

    // A discard takes effect while no relay is running. The follower can then be retried separately.
    let poison = env.write_to_exchange(&missing).await?;
    let second = env.write_to_exchange(name).await?;
    env.wait_parked(2).await.with_context(|| relay.log_text())?;
    relay.expect_drain().await?;
    expect(&env.operator(), &format!("quarantine discard --id {poison} --yes"), 0).await?;
    env.wait_parked(1).await?;
    let mut relay = RelayProcess::start(&env.program)?;
    let (printed, _) = expect(&env.operator(), "quarantine retry --all", 0).await?;
    assert!(printed.ends_with("\n1 delivered\n"), "{printed}");
    env.expect_message(&second).await?;
    // New events of the aggregate are delivered directly again.
    relay.wait_metric("postrider_quarantine_events", &[], 0.0).await?;
    let fourth = env.write_to_exchange(name).await?;
    env.expect_message(&fourth).await?;
    let (printed, stderr) = expect(&env.operator(), "quarantine list --json", 0).await?;
    assert_eq!(printed, "[]\n", "{stderr}");
    relay.expect_drain().await
}
