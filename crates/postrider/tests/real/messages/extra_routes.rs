//! `[[route]]` publishes one event as several messages, which are quarantined and retried together.

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::{Delivery, Queue, QueueKind};

use crate::support::{LIMIT, Section, TestEnv, command, expect};

const MASSTRANSIT: &str = "application/vnd.masstransit+json";

#[tokio::test]
async fn event_is_delivered_or_quarantined_with_all_its_messages() -> Result<()> {
    let mut env = TestEnv::new("further").await?;
    env.set("quarantine.auto_retry", "false");
    let file = tempfile::NamedTempFile::new()?.into_temp_path();
    let section = Section::find("messages.md", "Several messages for an event")?;
    std::fs::write(&file, section.code_block("toml")?).context("write the configuration")?;
    for program in [&mut env.base.admin, &mut env.base.program] {
        *program = program.clone().env("POSTRIDER_CONFIG", &file).set("retry.attempts", "1");
    }
    let (url, name) = (env.scope.amqp_url(), env.scope.named("masstransit"));
    let other = Queue::bound(&url, &name, QueueKind::Classic, "Shop.Events:OrderPlaced").await?;

    let mut relay = env.start_relay().await?;
    let id = env.write_event().await?;
    let own = env.wait_message(&id).await?;
    let envelope = other.wait_take(LIMIT).await?;
    let content_type = |delivery: &Delivery| delivery.properties.content_type.clone().unwrap_or_default();
    assert_eq!((&*content_type(&own), &*content_type(&envelope)), ("application/json", MASSTRANSIT));
    assert_eq!(own.text("postrider_position"), envelope.text("postrider_position"));
    let insert = "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
        values ('customer', '1', 'moved', '{}') returning id::text";
    let elsewhere = env.text(insert).await?;
    env.wait_message(&elsewhere).await?;

    env.queue.unbind(env.name(), "#").await?;
    let id = env.write_event().await?;
    relay.wait_metric("postrider_quarantine_events", &[], 1.0).await?;
    let shown = command(&env.admin, "quarantine show").await?.stdout;
    ensure!(shown.contains(MASSTRANSIT), "expected the second message in {shown}");
    ensure!(other.take().await?.is_none(), "the second message waits for the first");
    env.queue.bind(env.name(), "#").await?;
    expect(&env.admin, "quarantine retry --all", 0).await?;
    env.wait_message(&id).await?;
    let envelope = other.wait_take(LIMIT).await?;
    ensure!(String::from_utf8_lossy(&envelope.body).contains(&id), "expected the event in {envelope:?}");
    assert_eq!(content_type(&envelope), MASSTRANSIT);
    relay.expect_drain().await?;
    other.delete().await?;
    Ok(())
}
