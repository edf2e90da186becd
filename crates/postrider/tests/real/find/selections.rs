//! A command affects exactly what it selected, and reports what happened.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use testenv::consumer::{Delivery, Queue, QueueKind, Value as Field, drain};
use testenv::{Scope, Source, eventually};

use super::{emit, find, operator, wait_found};
use crate::support::{BINARY, LIMIT, RelayProcess, TestEnv, command, expect};

const TOMORROW: &str = ", due_at => now() + '1 day'";

async fn on_source(name: &str, source: Source) -> Result<TestEnv> {
    TestEnv::connect(testenv::TestEnv::with_source(Scope::shared(name).await?, BINARY, source).await?).await
}

#[tokio::test]
async fn cancelling_spares_other_relays_and_other_copies() -> Result<()> {
    let env = on_source("cancel exactly", Source::Wal).await?;
    let (operator, slot) = (operator(&env).await?, env.scope.named("other"));
    expect(&env.admin.clone().set("postgres.slot", &slot), "init", 0).await?;
    let mut other = RelayProcess::start(&env.program.clone().set("postgres.slot", &slot))?;
    let mut relay = env.start_relay().await?;
    let id = emit(&env, "1", "reminder", TOMORROW).await?;
    expect(&operator, "replay --all", 0).await?;
    let rows = env.wait_states(&[("1", "scheduled"); 2]).await?;
    let copy = rows[1]["position"].as_str().unwrap_or_default();
    let (printed, _) = expect(&operator, &format!("scheduled cancel --position {copy} --yes"), 0).await?;
    assert_eq!(printed, "cancelled 1 event\n");
    env.wait_states(&[("1", "scheduled"), ("1", "cancelled")]).await?;
    expect(&operator, "scheduled cancel --all --yes", 0).await?;
    relay.wait_metric("postrider_scheduled_events", &[], 0.0).await?;

    let operator = operator.set("postgres.slot", &slot);
    other.wait_ready(LIMIT).await?;
    other.wait_metric("postrider_scheduled_events", &[], 1.0).await?;
    expect(&operator, "scheduled send --all", 0).await?;
    assert_eq!(env.next_message().await?.message_id(), id);
    env.expect_empty_queue().await?;
    other.expect_drain().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn retiring_a_relay_reports_its_stored_events() -> Result<()> {
    let env = on_source("retire", Source::Wal).await?;
    let mut relay = env.start_relay().await?;
    for order in ["1", "2", "3"] {
        emit(&env, order, "placed", r#", headers => '{"nested": []}'"#).await?;
    }
    emit(&env, "4", "reminder", TOMORROW).await?;
    env.wait_rows("four rows", |rows| rows.len() == 4).await?;
    expect(&env.admin, "quarantine discard --aggregate order/1 --yes", 0).await?;
    relay.expect_drain().await?;
    env.wait_slot_free().await?;
    env.execute("update postrider.quarantine set state = 'waiting' where aggregate_id = '3'").await?;

    let (printed, stderr) = expect(&env.admin, "slot drop --yes --json", 0).await?;
    let stored = json!({"quarantined": 1, "waiting": 1, "scheduled": 1});
    assert_eq!(serde_json::from_str::<Value>(&printed)?["stored"], stored);
    assert!(stderr.contains("3 unsent events (1 quarantined, 1 waiting, 1 scheduled)"), "{stderr}");
    expect(&env.admin, "erase --aggregate order/2 --yes", 0).await?;
    let (_, stderr) = expect(&env.admin, "slot forget", 2).await?;
    assert!(stderr.contains("2 unsent events"), "{stderr}");
    let (printed, _) = expect(&env.admin, "slot forget --yes", 0).await?;
    assert!(printed.contains("deleted 2 unsent events (1 waiting, 1 scheduled)"), "{printed}");
    let rows = env.wait_states(&[("1", "discarded"), ("", "discarded")]).await?;
    assert!(rows[0]["body"].is_null());
    expect(&env.admin, "slot forget --yes", 1).await.map(drop)
}

#[tokio::test]
async fn a_paced_replay_follows_its_rows_and_reports_deleted_ones() -> Result<()> {
    let mut env = TestEnv::new("replay moved").await?;
    env.set("limits.in_flight_events", "64");
    env.execute("select postrider.emit('order', n::text, 'placed', '{}') from generate_series(1, 60) n")
        .await?;
    let mut relay = env.start_relay().await?;
    env.wait_acknowledged().await?;
    // A full queue holds the replay at its first batch.
    let limit = [("x-max-length", Field::Long(1)), ("x-overflow", Field::Text("reject-publish".into()))];
    let name = env.scope.named("audit");
    let full =
        Queue::declare(&env.scope.amqp_url(), &env.scope.named("full"), QueueKind::Classic, &limit).await?;
    let audit = Queue::bound(&env.scope.amqp_url(), &name, QueueKind::Classic, &name).await?;
    full.bind(&name, "#").await?;
    let mut command = env.admin.start(&["replay", "--all", "--exchange", &name, "--wait", "5m"])?;
    let first = audit.wait_take(LIMIT).await?;
    env.execute("update postrider.outbox set event_version = 2 where aggregate_id::int % 2 = 0").await?;
    env.execute("delete from postrider.outbox where aggregate_id = '9'").await?;
    env.execute("vacuum full postrider.outbox").await?;
    full.delete().await?;
    assert_eq!(command.wait_exit(LIMIT).await?.code(), Some(1), "{}", command.log_text());
    command.wait_log("1 event could not be sent: the outbox row was deleted", LIMIT).await?;
    let sent = drain(&audit).await?;
    let ids: BTreeSet<_> = sent.iter().chain([&first]).map(Delivery::message_id).collect();
    assert_eq!(ids.len(), 59);
    relay.expect_drain().await
}

#[tokio::test]
async fn a_replay_that_the_slot_skips_is_not_reported_as_delivered() -> Result<()> {
    let env = on_source("replay skipped", Source::Wal).await?;
    emit(&env, "1", "placed", "").await?;
    let mut command = env.admin.start(&["replay", "--all", "--wait", "5m"])?;
    command.wait_log("asked the relay to send 1 event again", LIMIT).await?;
    emit(&env, "2", "placed", "").await?;
    expect(&env.admin, "slot advance --to end --yes", 0).await?;
    assert_eq!(command.wait_exit(LIMIT).await?.code(), Some(1), "{}", command.log_text());
    command.wait_log("has not reported a result for 1 event", LIMIT).await.map(drop)
}

#[tokio::test]
async fn a_skipped_row_stays_unknown_if_a_restore_lowers_its_transaction_id() -> Result<()> {
    let env = on_source("skipped restored", Source::Wal).await?;
    emit(&env, "1", "placed", "").await?;
    expect(&env.admin, "slot advance --to end --yes", 0).await?;
    // This is the state after a dump of a busier cluster was restored: the range is far ahead, and the index is new.
    env.execute(
        r#"update postrider.relay
           set skipped = (select jsonb_agg(s || '{"from": 900000000, "to": 900000100}') from jsonb_array_elements(skipped) s);
           alter table postrider.outbox drop constraint outbox_pkey, add primary key (id)"#,
    )
    .await?;
    let found = find(&env.admin, "--all").await?;
    assert_eq!(found[0]["state"], "unknown");
    assert!(found[0]["detail"].as_str().is_some_and(|detail| detail.contains("skipped")), "{found:?}");
    Ok(())
}

#[tokio::test]
async fn a_range_of_another_cluster_is_judged_by_its_time() -> Result<()> {
    let env = on_source("skipped elsewhere", Source::Wal).await?;
    emit(&env, "1", "placed", "").await?;
    expect(&env.admin, "slot advance --to end --yes", 0).await?;
    let mut relay = env.start_relay().await?;
    emit(&env, "2", "placed", "").await?;
    env.wait_acknowledged().await?;
    // The update makes the range look as if another cluster had recorded it. Both rows were written after the table's
    // index was created, so `find` does not take them for restored rows and must judge them by their event time.
    for from in [0, 900_000_000] {
        env.execute(&format!(
            "update postrider.relay set skipped = (
                 select jsonb_agg(s || jsonb_build_object(
                   'relation', 1, 'from', {from}, 'to', 900000100, 'cluster', (s ->> 'cluster') || '0'))
                 from jsonb_array_elements(skipped) s)"
        ))
        .await?;
        let found = wait_found(&env.admin, "--all", &["unknown", "delivered"]).await;
        found.with_context(|| format!("from {from}"))?;
    }
    relay.expect_drain().await
}

const TABLE: &str = "create table events (id serial primary key, aggregate_type text default 'order',
    aggregate_id text default '1', event_type text default 'placed', payload json default '{}', live boolean default true";

#[tokio::test]
async fn an_update_or_a_rewrite_does_not_make_a_skipped_row_delivered() -> Result<()> {
    let with_time =
        format!("{TABLE}, occurred_at timestamptz default now()); insert into events default values");
    let without_time = format!("{TABLE}); insert into events default values");
    tokio::try_join!(
        Box::pin(change_old_row(&with_time, "update events set live = live", "delivered")),
        Box::pin(change_old_row(&with_time, "alter table events alter id type bigint", "delivered")),
        Box::pin(change_old_row(&without_time, "alter table events alter id type bigint", "unknown")),
    )
    .map(drop)
}

/// `new_row` is the state of the row that was delivered, after the `change`.
async fn change_old_row(table: &str, change: &str, new_row: &str) -> Result<()> {
    let env = TestEnv::with_tables("old rows", table, &[("outbox.table", "public.events")]).await?;
    let mut relay = env.start_relay().await?;
    env.execute("insert into events default values").await?;
    wait_found(&env.admin, "--all", &["unknown", "delivered"]).await?;
    env.execute(change).await?;
    wait_found(&env.admin, "--all", &["unknown", new_row]).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn switching_the_source_keeps_what_is_known_about_old_rows() -> Result<()> {
    let table = format!("{TABLE}, occurred_at timestamptz default now()); insert into events default values");
    let env = TestEnv::with_tables("switched rows", &table, &[("outbox.table", "public.events")]).await?;
    let mut relay = env.start_relay().await?;
    env.execute("insert into events default values").await?;
    for source in ["polling", "wal"] {
        wait_found(&env.admin, "--all", &["unknown", "delivered"]).await?;
        // A switch gives up rather than block writers for long, which can happen on a busy machine.
        eventually("the switch", LIMIT, async || {
            Ok((command(&env.admin, &format!("init --source {source}")).await?.code == Some(0)).then_some(()))
        })
        .await?;
        env.grant().await?;
    }
    wait_found(&env.admin, "--all", &["unknown", "delivered"]).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn an_update_does_not_make_a_filtered_row_delivered() -> Result<()> {
    let settings = [("outbox.table", "public.events"), ("outbox.only", "live=true")];
    let env = TestEnv::with_tables("filtered rows", &format!("{TABLE})"), &settings).await?;
    let mut relay = env.start_relay().await?;
    env.execute("insert into events (live) values (false)").await?;
    // A session reports its statistics when it ends.
    env.base.sql().await?.batch_execute("update events set live = true").await?;
    let found = wait_found(&env.admin, "--all", &["unknown"]).await?;
    assert_eq!(found[0]["next_step"], "if a consumer lacks it: postrider replay --id 1");
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_limit_selects_the_last_events_in_sending_order() -> Result<()> {
    let env = TestEnv::new("find limit").await?;
    // Times are shared between aggregates, and do not always rise within one.
    env.execute(
        "select postrider.emit('order', (n % 17)::text, 'placed', '{}',
           occurred_at => '2020-01-01'::timestamptz + (n / 8 + n * 7 % 5) * interval '1 s')
         from generate_series(1, 120) n",
    )
    .await?;
    let all = find(&env.admin, "--type placed --limit 1000").await?;
    for limit in [1, 5, 40] {
        assert_eq!(find(&env.admin, &format!("--type placed --limit {limit}")).await?, all[120 - limit..]);
    }
    Ok(())
}

/// PostgreSQL 14 cannot parse an interval of that many seconds.
#[tokio::test]
async fn an_age_of_a_century_is_accepted() -> Result<()> {
    let env = TestEnv::new("century").await?;
    let id = env.text("select postrider.emit('order', '1', 'placed', '{}')::text").await?;
    let (printed, _) = expect(&env.admin, "find --since 36500d", 0).await?;
    assert!(printed.contains(&id), "{printed}");
    expect(&env.admin, "init --inbox", 0).await?;
    for command in ["prune", "inbox prune"] {
        expect(&env.admin, &format!("{command} --older-than 36500d --yes"), 0).await?;
    }
    Ok(())
}
