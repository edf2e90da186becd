//! A decision holds from its commit, whatever the relay is doing, and a selector never misses events silently.

use std::sync::Arc;

use anyhow::Result;
use nix::sys::signal::Signal;
use serde_json::json;
use testenv::link::Link;
use testenv::link::frame::Protocol;
use testenv::{Scope, Source, eventually};
use tokio::time::timeout;

use super::operator::park_many;
use super::retries::{full_queue, setup, stall_after_publishing, write};
use crate::support::{BINARY, LIMIT, RelayProcess, TestEnv, count_states, expect, states};

/// Stops the relay outside any transaction, so that it holds no lock that a command needs.
async fn freeze(env: &TestEnv, relay: &RelayProcess) -> Result<()> {
    let busy = "select count(*)::text from pg_stat_activity where datname = current_database()
                and usename = 'RELAY_ROLE' and backend_type = 'client backend' and state <> 'idle'";
    eventually("the relay to stop between transactions", LIMIT, async || {
        relay.signal(Signal::SIGSTOP)?;
        if env.text(busy).await? == "0" {
            return Ok(Some(()));
        }
        relay.signal(Signal::SIGCONT)?;
        Ok(None)
    })
    .await
}

#[tokio::test]
async fn a_discard_holds_for_a_stopped_relay_and_includes_unread_followers() -> Result<()> {
    let env = setup("discard stopped").await?;
    let mut relay = env.start_relay().await?;
    write(&env, 2, 1, "nowhere").await?;
    env.wait_rows("two rows", |rows| rows.len() == 2).await?;
    relay.expect_drain().await?;
    env.wait_slot_free().await?;

    write(&env, 1, 2, "order.unread").await?;
    for selection in ["order/1", "order/2 --no-wait"] {
        expect(&env.admin, &format!("quarantine discard --yes --aggregate {selection}"), 0).await?;
    }
    assert_eq!(states(&env.rows().await?), [("1", "discarded"), ("2", "discarded")]);
    let later = env.text("select postrider.emit('order', '1', 'paid', '{}')::text").await?;
    env.queue.bind(env.name(), "nowhere").await?;

    let mut relay = env.start_relay().await?;
    assert_eq!(env.next_message().await?.message_id(), later);
    env.wait_acknowledged().await?;
    assert_eq!(count_states(&env.rows().await?)["discarded"], 4);
    relay.wait_metric("postrider_quarantine_events", &[], 0.0).await?;
    relay.expect_drain().await?;
    env.expect_empty_queue().await
}

#[tokio::test]
async fn a_command_waits_only_for_events_that_the_relay_may_be_sending() -> Result<()> {
    let mut env = setup("frozen relay").await?;
    env.set("quarantine.auto_retry", "false");
    let mut relay = env.start_relay().await?;
    write(&env, 2, 1, "nowhere").await?;
    env.wait_states(&[("1", "parked"), ("2", "parked")]).await?;
    let full = full_queue(&env).await?;
    env.retry("--aggregate order/1 --no-wait").await?;
    relay.wait_log("RabbitMQ refuses events of this route", LIMIT).await?;
    // This event holds the slot back.
    env.execute("select postrider.emit('order', '3', 'placed', '{}', routing_key => 'nowhere')").await?;

    freeze(&env, &relay).await?;
    expect(&env.admin, "quarantine discard --yes --aggregate order/2 --wait 1", 0).await?;
    let (_, stderr) = expect(&env.admin, "quarantine park --aggregate order/1 --wait 1", 1).await?;
    assert!(stderr.contains("an event may still be at the broker"), "{stderr}");
    // The relay has not seen that decision, so it still has the event in memory.
    expect(&env.admin, "quarantine discard --yes --aggregate order/1 --wait 1", 1).await?;
    relay.signal(Signal::SIGCONT)?;

    let is_seen = "select ((decisions_seen ->> 'id')::bigint = last_decision and decisions_seen -> 'unsettled' = '[]')::text
                   from postrider.relay";
    eventually("the relay to follow", LIMIT, async || Ok((env.text(is_seen).await? == "true").then_some(())))
        .await?;
    env.queue.bind(env.name(), "nowhere").await?;
    full.delete().await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    assert_eq!(states(&env.rows().await?), [("1", "discarded"), ("2", "discarded")]);
    Ok(())
}

#[tokio::test]
async fn a_decision_holds_for_a_relay_that_is_still_starting() -> Result<()> {
    tokio::try_join!(Box::pin(decide_at_start(Source::Wal)), Box::pin(decide_at_start(Source::Polling)))
        .map(drop)
}

async fn decide_at_start(source: Source) -> Result<()> {
    let base = testenv::TestEnv::with_source(Scope::shared("starting relay").await?, BINARY, source).await?;
    let mut env = TestEnv::connect(base).await?;
    env.set("quarantine.auto_retry", "false");
    env.set("retry.attempts", "1");
    env.set("polling.lease_ms", "300000");
    env.queue.unbind(env.name(), "#").await?;
    let mut relay = env.start_relay().await?;
    write(&env, 3, 1, "nowhere").await?;
    env.wait_states(&[("1", "parked"), ("2", "parked"), ("3", "parked")]).await?;
    env.queue.bind(env.name(), "#").await?;

    // Until its first task, a relay has the slot or the lease, while the record still names its predecessor.
    freeze(&env, &relay).await?;
    env.execute(r#"update postrider.relay set decisions_seen = decisions_seen || '{"session": "previous"}'"#)
        .await?;
    for decision in
        ["quarantine retry --all --no-wait", "quarantine discard --yes --aggregate order/1 --wait 1"]
    {
        expect(&env.admin, decision, 0).await?;
    }
    expect(&env.admin, "erase --yes --aggregate order/2 --wait 1", 0).await?;
    let is_held = "select (postrider.active_session(slot) is not null)::text from postrider.relay";
    assert_eq!(env.text(is_held).await?, "true");
    let stored = "select string_agg(state, ' ' order by commit_lsn, index) from postrider.quarantine";
    assert_eq!(env.text(stored).await?, "discarded discarded released");
    let unapplied = "select count(*)::text from postrider.command where not argument ? 'applied'";
    assert_eq!(env.text(unapplied).await?, "0");

    relay.signal(Signal::SIGCONT)?;
    let kept = env.text("select id::text from postrider.outbox where aggregate_id = '3'").await?;
    assert_eq!(env.next_message().await?.message_id(), kept);
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    env.expect_empty_queue().await
}

#[tokio::test]
async fn a_confirm_overrides_a_discard_and_delays_no_other_decision() -> Result<()> {
    let mut env = setup("late discard").await?;
    env.set("quarantine.auto_retry", "false");
    let link = Arc::new(Link::start(env.scope.addresses().rabbitmq_port, Protocol::Amqp)?);
    env.set("rabbitmq.url", &link.through(&env.scope.amqp_url()));
    let mut relay = env.start_relay().await?;
    write(&env, 2, 1, "nowhere").await?;
    env.wait_states(&[("1", "parked"), ("2", "parked")]).await?;
    env.queue.bind(env.name(), "nowhere").await?;
    let stalled = stall_after_publishing(&link, 1);
    env.retry("--aggregate order/1 --no-wait").await?;
    relay.wait_log("executed: retry", LIMIT).await?;
    timeout(LIMIT, stalled).await??;

    let discard = expect(&env.admin, "quarantine discard --yes --aggregate order/1", 1);
    let others = async {
        env.wait_states(&[("1", "discarded"), ("2", "parked")]).await?;
        expect(&env.admin, "quarantine discard --yes --aggregate order/2", 0).await?;
        link.resume();
        anyhow::Ok(())
    };
    let ((printed, stderr), ()) = tokio::try_join!(discard, others)?;
    assert!(
        printed.ends_with("\n1 delivered\n") && stderr.contains("before the discard"),
        "{printed}{stderr}"
    );
    assert_eq!(states(&env.rows().await?), [("1", "delivered"), ("2", "discarded")]);
    relay.wait_metric("postrider_quarantine_events", &[], 0.0).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_replay_finishes_behind_an_unrelated_stuck_event() -> Result<()> {
    let env = setup("replay behind").await?;
    let mut relay = env.start_relay().await?;
    let id = env.text("select postrider.emit('order', 'ada', 'paid', '{}')::text").await?;
    let full = full_queue(&env).await?;
    write(&env, 1, 1, "nowhere").await?;
    let (printed, _) = expect(&env.admin, &format!("replay --id {id}"), 0).await?;
    assert!(printed.ends_with("all events were delivered\n"), "{printed}");
    env.queue.bind(env.name(), "nowhere").await?;
    full.delete().await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_large_decision_is_applied_at_once_and_announced_in_parts() -> Result<()> {
    let env = TestEnv::with_operator("decide many").await?;
    park_many(&env, 2500).await?;
    let (printed, _) = expect(&env.operator(), "quarantine retry --all --no-wait", 0).await?;
    assert_eq!(printed, "requests 1 to 3: retry 2500 events, with 2500 aggregates\n");
    let applied = "select string_agg(argument ->> 'applied', ' ' order by id) from postrider.command";
    assert_eq!(env.text(applied).await?, "1000 1000 500");
    let (result, _) = env.operator_json("quarantine park --all", 0).await?;
    assert_eq!(result["became"]["parked"], json!(2500));
    Ok(())
}

#[tokio::test]
async fn a_selector_that_cannot_find_its_events_is_refused() -> Result<()> {
    let mut env = TestEnv::new("blind selector").await?;
    env.execute("select postrider.emit('customer', '42', 'joined', '{}')").await?;
    env.set("outbox.ordered", "false");
    for command in [
        "erase --yes",
        "find",
        "replay",
        "quarantine list",
        "quarantine discard --yes",
        "scheduled cancel --yes",
    ] {
        let (_, stderr) = expect(&env.admin, &format!("{command} --aggregate customer/42"), 2).await?;
        assert!(stderr.contains("outbox.ordered = false") && stderr.contains("--id"), "{stderr}");
    }
    env.set("outbox.ordered", "true");
    env.set("outbox.id", "");
    for command in ["erase --yes", "find"] {
        let (_, stderr) = expect(&env.admin, &format!("{command} --id 7/1/0/10/0"), 1).await?;
        assert!(stderr.contains("has no column for outbox.id"), "{stderr}");
    }
    assert_eq!(env.text("select count(*)::text from postrider.outbox").await?, "1");
    Ok(())
}
