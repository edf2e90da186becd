//! Scheduled events: `emit` with `due_at`, `cancel`, and `postrider scheduled`.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use testenv::eventually;
use testenv::link::Link;
use testenv::link::frame::Protocol;
use testenv::relay::Program;

use crate::support::{LIMIT, TestEnv, expect, observe_for};

/// An `emit` call for the aggregate `order/AGGREGATE` that is due after `delay`.
fn emit(aggregate: &str, delay: &str) -> String {
    format!(
        "postrider.emit('order', '{aggregate}', 'reminder', '{{}}', due_at => now() + interval '{delay}')::text"
    )
}

async fn schedule(env: &TestEnv, aggregate: &str, delay: &str) -> Result<String> {
    env.text(&format!("select {}", emit(aggregate, delay))).await
}

/// The program, logged in with only the operator's privileges.
pub(super) async fn operator(env: &TestEnv) -> Result<Program> {
    let role = env.scope.named("operator");
    env.execute(&format!("create role {role} login password 'relay-secret' in role OPERATOR_ROLE")).await?;
    Ok(env.admin.clone().set("postgres.url", env.scope.postgres_url(&role, "relay-secret")))
}

async fn listed_ids(program: &Program, command: &str) -> Result<Vec<String>> {
    let events: Vec<Value> =
        serde_json::from_str(&expect(program, &format!("{command} --json"), 0).await?.0)?;
    Ok(events.iter().map(|event| event["message_id"].as_str().unwrap_or_default().to_owned()).collect())
}

#[tokio::test]
async fn an_event_is_sent_when_due_and_blocks_nothing() -> Result<()> {
    let env = TestEnv::new("due at").await?;
    let mut relay = env.start_relay().await?;
    schedule(&env, "1", "1 day").await?;
    let soon = schedule(&env, "1", "2 seconds").await?;
    env.wait_message(&soon).await?;
    let is_due =
        format!("select (due_at <= clock_timestamp())::text from postrider.outbox where id = '{soon}'");
    assert_eq!(env.text(&is_due).await?, "true");
    env.wait_message(&env.text("select postrider.emit('order', '1', 'paid', '{}')::text").await?).await?;
    env.wait_states(&[("1", "scheduled")]).await?;
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_cancellation_wins_while_the_relay_is_down_and_survives_a_replay() -> Result<()> {
    let env = TestEnv::new("cancel").await?;
    env.execute(&format!(
        "begin; set local role WRITER_ROLE; select postrider.cancel({}), postrider.cancel('unknown'); commit",
        emit("cancelled", "1 second")
    ))
    .await?;
    let kept = schedule(&env, "kept", "1 second").await?;
    env.execute(&format!("begin; select postrider.cancel('{kept}'); rollback; select pg_sleep(1)")).await?;
    let mut relay = env.start_relay().await?;
    env.wait_message(&kept).await?;
    env.wait_states(&[("cancelled", "cancelled")]).await?;
    expect(&env.admin, "replay --aggregate order/cancelled", 0).await?;
    env.wait_rows("no pending row", |rows| rows.iter().all(|row| row["state"] == "cancelled")).await?;
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn operators_list_send_and_cancel_pending_events() -> Result<()> {
    let env = TestEnv::new("scheduled").await?;
    let operator = operator(&env).await?;
    let mut relay = env.start_relay().await?;
    let mut ids = Vec::new();
    for day in ["3", "2", "1"] {
        ids.insert(0, schedule(&env, day, &format!("{day} days")).await?);
    }
    env.wait_acknowledged().await?;
    assert_eq!(listed_ids(&operator, "scheduled list").await?, ids);
    assert_eq!(listed_ids(&operator, "scheduled list --limit 1").await?, ids[..1]);
    assert!(listed_ids(&operator, "quarantine list --all-states").await?.is_empty());
    for command in ["quarantine retry --all", "quarantine discard --all --yes"] {
        let (printed, _) = expect(&operator, command, 0).await?;
        ensure!(printed.starts_with("nothing to"), "{printed}");
    }
    expect(&operator, "scheduled cancel --aggregate order/1", 2).await?;
    assert_eq!(
        expect(&operator, "scheduled cancel --aggregate order/1 --yes", 0).await?.0,
        "cancelled 1 event\n"
    );
    assert_eq!(listed_ids(&operator, "scheduled list").await?, ids[1..]);
    // The first event is cancelled, so the command cannot do all that it is asked to.
    expect(&operator, &format!("quarantine retry --id {} --id {}", ids[0], ids[1]), 1).await?;
    assert_eq!(env.next_message().await?.message_id(), ids[1]);
    expect(&operator, "scheduled send --all", 0).await?;
    assert_eq!(env.next_message().await?.message_id(), ids[2]);
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_command_fails_if_it_cannot_reach_an_unread_event() -> Result<()> {
    let env = TestEnv::new("unread timer").await?;
    let operator = operator(&env).await?;
    let mut relay = env.start_relay().await?;
    env.wait_message(&schedule(&env, "fired", "2 seconds").await?).await?;
    // The command waits for a running relay to store the event.
    schedule(&env, "new", "1 day").await?;
    let (printed, _) = expect(&operator, "scheduled cancel --all --yes", 0).await?;
    assert_eq!(printed, "cancelled 1 event\n");
    for aggregate in ["stored", "other"] {
        schedule(&env, aggregate, "1 day").await?;
    }
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    env.wait_slot_free().await?;

    let unread = schedule(&env, "unread", "1 day").await?;
    env.execute(&format!("select postrider.cancel({})", emit("other", "1 day"))).await?;
    env.execute("select postrider.emit('order', 'other', 'placed', '{}')").await?;
    expect(&operator, "scheduled cancel --aggregate order/other --yes", 0).await?;
    for (command, result) in [
        (format!("cancel --id {unread}"), ""),
        (format!("cancel --id {unread} --yes"), "cancelled 0 events\n"),
        ("send --aggregate order/unread".to_owned(), ""),
        ("cancel --aggregate order/unread --aggregate order/stored --yes".to_owned(), "cancelled 1 event\n"),
    ] {
        let (printed, stderr) = expect(&operator, &format!("scheduled {command}"), 1).await?;
        assert_eq!(printed, result);
        assert!(stderr.contains("has not reached 1 selected event"), "{stderr}");
    }

    let mut relay = env.start_relay().await?;
    let (printed, _) = expect(&operator, "scheduled cancel --all --yes", 0).await?;
    assert_eq!(printed, "cancelled 1 event\n");
    relay.expect_drain().await
}

#[tokio::test]
async fn a_gap_fails_only_a_command_that_may_have_missed_an_event() -> Result<()> {
    let mut env = TestEnv::new("timer after gap").await?;
    env.set("recover.auto", "false");
    let operator = operator(&env).await?;
    env.execute(&format!(
        "alter publication {0} drop table postrider.outbox; alter publication {0} add table postrider.outbox",
        env.name()
    ))
    .await?;
    let mut relay = env.start_relay().await?;
    env.wait_message(&schedule(&env, "fired", "1 second").await?).await?;
    let pending = schedule(&env, "pending", "1 day").await?;
    env.wait_states(&[("pending", "scheduled")]).await?;

    let (_, stderr) = expect(&operator, "scheduled cancel --aggregate order/fired --yes", 1).await?;
    assert!(stderr.contains("has a gap") && stderr.contains("postrider recover"), "{stderr}");
    expect(&operator, "scheduled send --all", 0).await?;
    env.wait_message(&pending).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn sending_an_event_that_is_already_at_the_broker_does_not_repeat_it() -> Result<()> {
    for is_routed in [true, false] {
        let mut env = TestEnv::new("send when due").await?;
        env.set("quarantine.auto_retry", "false");
        let link = Link::start(env.scope.addresses().rabbitmq_port, Protocol::Amqp)?;
        env.set("rabbitmq.url", &link.through(&env.scope.amqp_url()));
        env.set("retry.attempts", "1");
        let mut relay = env.start_relay().await?;
        env.wait_message(&env.write_event().await?).await?;
        if !is_routed {
            env.queue.unbind(env.name(), "#").await?;
        }
        link.stall();
        let id = schedule(&env, "1", "1 second").await?;
        env.wait_states(&[("1", "scheduled")]).await?;
        observe_for(Duration::from_millis(1500)).await;
        expect(&env.admin, "scheduled send --all --no-wait", 0).await?;
        env.wait_states(&[("1", "released")]).await?;
        link.resume();
        if is_routed {
            env.wait_message(&id).await?;
        }
        env.wait_states(&[("1", if is_routed { "delivered" } else { "parked" })]).await?;
        relay.wait_metric("postrider_quarantine_events", &[], if is_routed { 0.0 } else { 1.0 }).await?;
        relay.wait_metric("postrider_scheduled_events", &[], 0.0).await?;
        relay.expect_drain().await?;
        env.expect_empty_queue().await?;
    }
    Ok(())
}

#[tokio::test]
async fn prune_keeps_a_cancellation_while_its_event_could_be_replayed() -> Result<()> {
    let env = TestEnv::new("prune scheduled").await?;
    let pending = schedule(&env, "pending", "1 day").await?;
    let too_young = "select postrider.emit('order', 'cancelled', 'reminder', '{}',
        occurred_at => now() + interval '1 hour', due_at => now() + interval '1 day')::text";
    let id = env.text(too_young).await?;
    env.execute(&format!("select postrider.cancel('{id}'), postrider.cancel('unknown')")).await?;
    let left =
        "select concat_ws(' ', (select string_agg(id::text, ' ' order by occurred_at) from postrider.outbox),
        string_agg(outbox_id, ' ')) from postrider.cancellation";
    eventually("only the unknown id's cancellation to be deleted", LIMIT, async || {
        // A relay stores a checkpoint when it stops, and otherwise only every 30 seconds.
        let mut relay = env.start_relay().await?;
        env.execute("checkpoint").await?;
        env.wait_acknowledged().await?;
        relay.expect_drain().await?;
        expect(&env.admin, "prune --older-than 1s --yes", 0).await?;
        Ok((env.text(left).await? == format!("{pending} {id} {id}")).then_some(()))
    })
    .await?;
    assert_eq!(listed_ids(&env.admin, "scheduled list").await?, [pending]);
    Ok(())
}

#[tokio::test]
async fn emit_refuses_a_due_time_that_it_cannot_honour() -> Result<()> {
    let env = TestEnv::new("emit due").await?;
    let refusal =
        async |call: &str| format!("{:?}", env.text(&format!("select {call}")).await.expect_err("refused"));
    let error =
        refusal("postrider.emit('a', 'b', 'c', '{}', aggregate_seq => 1, due_at => now())::text").await;
    ensure!(error.contains("both due_at and aggregate_seq"), "{error}");
    env.execute("alter table postrider.outbox drop column due_at").await?;
    let error = refusal(&emit("1", "1 day")).await;
    ensure!(error.contains("alter table postrider.outbox add column due_at timestamptz"), "{error}");
    env.execute("select postrider.emit('a', 'b', 'c', '{}')").await
}

#[tokio::test]
async fn init_upgrades_emit_with_its_privileges_and_dependents() -> Result<()> {
    let env = TestEnv::new("emit upgrade").await?;
    env.execute(
        "drop function postrider.emit;
         create function postrider.emit(aggregate_type text, aggregate_id text, event_type text, payload json,
           id uuid default gen_random_uuid(), event_version integer default 1, headers jsonb default null,
           occurred_at timestamptz default now(), aggregate_seq bigint default null, correlation_id text default null,
           causation_id text default null, traceparent text default null, routing_key text default null,
           exchange text default null, content_type text default null)
         returns uuid language plpgsql as 'begin return emit.id; end';
         revoke execute on function postrider.emit from public;
         grant execute on function postrider.emit to WRITER_ROLE, OPERATOR_ROLE;
         create function public.caller() returns uuid return postrider.emit('a', 'b', 'c', '{}')",
    )
    .await?;
    let access = "select proowner::text || proacl::text from pg_proc where oid = 'postrider.emit'::regproc";
    let before = env.text(access).await?;
    expect(&env.admin, "init", 0).await?;
    assert_eq!(env.text(access).await?, before);
    schedule(&env, "1", "1 day").await?;
    env.execute("select public.caller()").await
}

#[tokio::test]
async fn cancellations_are_counted_in_any_commit_order() -> Result<()> {
    let env = TestEnv::new("cancel order").await?;
    let mut relay = env.start_relay().await?;
    let (first, second) = (schedule(&env, "1", "1 day").await?, schedule(&env, "2", "1 day").await?);
    env.wait_states(&[("1", "scheduled"), ("2", "scheduled")]).await?;
    let slow = env.scope.connect().await?;
    slow.batch_execute(&format!("begin; select postrider.cancel('{first}')")).await?;
    env.execute(&format!("select postrider.cancel('{second}')")).await?;
    env.wait_states(&[("1", "scheduled"), ("2", "cancelled")]).await?;
    slow.batch_execute("commit").await?;
    env.wait_states(&[("1", "cancelled"), ("2", "cancelled")]).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn nothing_is_stored_in_an_unlogged_table() -> Result<()> {
    let env = TestEnv::new("unlogged").await?;
    let mut relay = env.start_relay().await?;
    env.execute("alter table postrider.quarantine set unlogged").await?;
    schedule(&env, "1", "1 day").await?;
    let fix = "alter table postrider.quarantine set logged";
    relay.wait_log(fix, LIMIT).await?;
    let (printed, _) = expect(&env.program, "doctor", 1).await?;
    ensure!(printed.contains(fix) && env.rows().await?.is_empty(), "{printed}");
    env.execute(fix).await?;
    env.wait_states(&[("1", "scheduled")]).await?;
    relay.expect_drain().await
}
