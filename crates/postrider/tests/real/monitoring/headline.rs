//! The headline of the status page diagnoses the common reasons for a missing event.

use anyhow::{Context as _, Result};
use testenv::consumer::{Queue, QueueKind, Value};
use testenv::eventually;

use crate::support::{LIMIT, RelayProcess, TestEnv};

/// Waits until the text of the banner contains every phrase.
async fn wait_headline(relay: &RelayProcess, phrases: &[&str]) -> Result<()> {
    let mut text = String::new();
    let seen = eventually(format!("the headline to say {phrases:?}"), LIMIT, async || {
        let page = relay.get("/").await?.body;
        let banner = page.split_once("<main>").and_then(|(_, main)| main.split_once("</section>"));
        let parts = banner.context("find the banner")?.0.split('<').filter_map(|part| part.split_once('>'));
        text = parts.flat_map(|(_, text)| text.split_whitespace()).collect::<Vec<_>>().join(" ");
        Ok(phrases.iter().all(|phrase| text.contains(phrase)).then_some(()))
    });
    let seen = seen.await;
    seen.with_context(|| format!("it says: {text}"))
}

async fn setup(test: &str, attempts: &str) -> Result<TestEnv> {
    let mut env = TestEnv::new(test).await?;
    for (key, value) in [("retry.attempts", attempts), ("retry.first_ms", "20"), ("retry.max_ms", "100")] {
        env.set(key, value);
    }
    env.queue.unbind(env.name(), "#").await?;
    Ok(env)
}

async fn emit(env: &TestEnv, aggregate: &str, event_type: &str) -> Result<String> {
    env.text(&format!("select postrider.emit('order', '{aggregate}', '{event_type}', '{{}}')::text")).await
}

#[tokio::test]
async fn a_full_queue_and_a_missing_binding_are_shown_until_they_are_fixed() -> Result<()> {
    let env = setup("headline stuck", "1000000").await?;
    let limit = [("x-max-length", Value::Long(1)), ("x-overflow", Value::Text("reject-publish".to_owned()))];
    let full = Queue::declare(env.queue.url(), &env.scope.named("full"), QueueKind::Classic, &limit).await?;
    full.bind(env.name(), "order.placed").await?;
    let mut relay = env.start_relay().await?;
    for (aggregate, event_type) in [("42", "placed"), ("42", "placed"), ("43", "paid")] {
        emit(&env, aggregate, event_type).await?;
    }
    let rejected =
        ["RabbitMQ rejects it. Aggregate order/42", "Routing key order.placed", "is probably full"];
    let unbound = ["bound for its routing key. Aggregate order/43", "postrider find --aggregate order/43"];
    wait_headline(&relay, &[&rejected[..], &unbound].concat()).await?;

    full.purge().await?;
    env.queue.bind(env.name(), "order.paid").await?;
    wait_headline(&relay, &["Streaming Events go to RabbitMQ"]).await?;
    full.delete().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_quarantined_event_is_shown_after_a_restart() -> Result<()> {
    let mut env = setup("headline quarantine", "1").await?;
    env.set("quarantine.auto_retry", "false");
    let mut relay = env.start_relay().await?;
    let id = emit(&env, "42", "plcaed").await?;
    env.wait_states(&[("42", "parked")]).await?;
    relay.expect_drain().await?;

    let mut relay = env.start_relay().await?;
    let cause = "An event of order/42 is in quarantine because no queue is bound for its routing key.";
    wait_headline(&relay, &[cause, "Routing key order.plcaed", "retry --reason unrouted --remap"]).await?;
    env.queue.bind(env.name(), "#").await?;
    env.retry("--reason unrouted").await?;
    env.wait_message(&id).await?;
    wait_headline(&relay, &["Streaming Events go to RabbitMQ"]).await?;
    relay.expect_drain().await
}
