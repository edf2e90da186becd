//! `postrider erase` stops the selected events wherever they are, and waits for no others.

use std::sync::Arc;

use anyhow::Result;
use serde_json::json;
use testenv::{Link, Protocol, eventually};
use tokio::time::timeout;

use super::retries::{full_queue, setup, stall_after_publishing, write};
use crate::support::{LIMIT, TestEnv, expect};

/// Commits an event of an order and returns its id. `more` are further arguments of `emit`.
async fn emit(env: &TestEnv, order: &str, more: &str) -> Result<String> {
    env.text(&format!("select postrider.emit('order', '{order}', 'placed', '{{}}' {more})::text")).await
}

async fn wait_until(env: &TestEnv, condition: &str) -> Result<()> {
    let query = format!("select ({condition})::text");
    eventually(condition.to_owned(), LIMIT, async || Ok((env.text(&query).await? == "true").then_some(())))
        .await
}

#[tokio::test]
async fn a_stopped_relay_drops_the_erased_events_when_it_starts() -> Result<()> {
    let env = TestEnv::with_operator("erase stopped").await?;
    for more in ["", ", due_at => now() + '1 day'", r#", headers => '{"nested": []}'"#] {
        emit(&env, "ada", more).await?;
    }
    let (erased, kept) = (emit(&env, "bob", "").await?, emit(&env, "bob", "").await?);
    let command = format!("replay --aggregate order/ada --queue {} --bind # --no-wait", env.queue.name());
    expect(&env.admin, &command, 0).await?;
    env.execute("delete from postrider.outbox").await?;

    for selection in ["--aggregate order/ada".to_owned(), format!("--id {}", erased.to_uppercase())] {
        let (result, _) = env.operator_json(&format!("erase {selection} --yes --wait 1"), 0).await?;
        assert_eq!(result["behind"], json!([]));
    }
    let later = emit(&env, "ada", "").await?;
    let mut relay = env.start_relay().await?;
    env.wait_acknowledged().await?;
    let mut delivered =
        [env.next_message().await?, env.next_message().await?].map(|one| one.message_id().to_owned());
    delivered.sort_by_key(|id| *id == later);
    assert_eq!(delivered, [kept, later]);
    assert!(env.rows().await?.is_empty());
    relay.expect_drain().await?;
    env.expect_empty_queue().await
}

/// A request that was copied from a server with more WAL names a position that this one has not reached.
#[tokio::test]
async fn an_erasure_from_another_history_drops_no_new_event() -> Result<()> {
    let env = setup("erase copied").await?;
    expect(&env.admin, "erase --aggregate order/ada --yes", 0).await?;
    env.execute(
        r#"update postrider.command set argument = jsonb_set(argument, '{erasure,before}', '"FFFF/0"')
           where argument -> 'erasure' ? 'before'"#,
    )
    .await?;
    let later = emit(&env, "ada", "").await?;
    let mut relay = env.start_relay().await?;
    assert_eq!(env.next_message().await?.message_id(), later);
    relay.expect_drain().await
}

#[tokio::test]
async fn an_erasure_passes_a_full_buffer() -> Result<()> {
    let mut env = setup("erase behind").await?;
    env.set("limits.in_flight_events", "4");
    env.set("limits.spill_bytes", "0");
    let mut relay = env.start_relay().await?;
    let full = full_queue(&env).await?;
    // Each order has two events in the buffer, and three that are unread.
    write(&env, 2, 5, "nowhere").await?;
    relay.wait_log("RabbitMQ refuses events of this route", LIMIT).await?;
    expect(&env.admin, "erase --aggregate order/1 --yes --wait 1m", 0).await?;

    env.queue.bind(env.name(), "nowhere").await?;
    full.delete().await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    let mut delivered = 0;
    while let Some(message) = env.queue.take().await? {
        assert_eq!(message.text("aggregate_id"), Some("2"));
        delivered += 1;
    }
    assert!(delivered >= 5 && env.rows().await?.is_empty());
    Ok(())
}

#[tokio::test]
async fn an_erasure_waits_for_its_own_event_at_the_broker() -> Result<()> {
    let mut env = setup("late erasure").await?;
    let link = Arc::new(Link::start(env.scope.addresses().rabbitmq_port, Protocol::Amqp)?);
    env.set("rabbitmq.url", &link.through(&env.scope.amqp_url()));
    let mut relay = env.start_relay().await?;
    let stalled = stall_after_publishing(&link, 1);
    let (sent, queued) = (emit(&env, "ada", "").await?, emit(&env, "ada", "").await?);
    timeout(LIMIT, stalled).await??;
    expect(&env.admin, &format!("erase --id {queued} --yes --wait 1m"), 0).await?;
    let (_, stderr) = expect(&env.admin, &format!("erase --id {sent} --yes --wait 1"), 1).await?;
    assert!(stderr.contains("may still be at the broker"), "{stderr}");

    let erase = expect(&env.admin, "erase --aggregate order/ada --yes --wait 1m", 0);
    let confirm = async {
        // The relay records that it has seen a decision when it has finished with a later one.
        wait_until(&env, "select count(*) = 3 from postrider.command").await?;
        expect(&env.admin, "erase --aggregate order/bob --yes --wait 1m", 0).await?;
        link.resume();
        anyhow::Ok(())
    };
    let ((printed, _), ()) = tokio::try_join!(erase, confirm)?;
    assert!(printed.contains("delivered before the erasure could stop it: 1 event"), "{printed}");
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    assert_eq!(env.next_message().await?.message_id(), sent);
    env.expect_empty_queue().await
}

#[tokio::test]
async fn a_running_task_does_not_store_an_erased_event() -> Result<()> {
    let env = setup("erase storing").await?;
    let mut relay = env.start_relay().await?;
    env.wait_acknowledged().await?;
    let operator = env.sql().await?;
    operator.batch_execute("begin; select from postrider.relay for update").await?;
    let id = emit(&env, "ada", ", routing_key => 'nowhere'").await?;
    relay.wait_log("event quarantined", LIMIT).await?;
    let erase = format!("select postrider.erase_unstored('{}', '{{{id}}}', null); commit", env.name());
    operator.batch_execute(&erase).await?;

    env.wait_acknowledged().await?;
    let later = emit(&env, "ada", "").await?;
    assert_eq!(env.next_message().await?.message_id(), later);
    assert!(env.rows().await?.is_empty());
    relay.expect_drain().await
}
