//! What a rollback reports, and the cases that the model's rollouts do not draw.

use anyhow::{Result, ensure};
use testenv::relay::Program;
use testenv::{Scope, Source};

use super::expect_notice;
use crate::support::{LIMIT, RelayProcess, TestEnv, expect};

const NOT_READ: &str = "does not read public.tenant";

/// A database with an empty table `tenant`, which the environment's own configuration does not list.
async fn with_tenant(test: &str, source: Source) -> Result<TestEnv> {
    let env = TestEnv::uninitialized(Scope::shared(test).await?).await?;
    expect(&env.admin, &format!("init --source {source}"), 0).await?;
    env.execute("create table tenant (like postrider.outbox including all, region text); alter table tenant drop due_at").await?;
    env.grant().await?;
    env.execute("grant select on tenant to RELAY_ROLE").await?;
    if source == Source::Wal {
        env.execute(&format!("alter publication {} add table tenant", env.name())).await?;
    }
    Ok(env)
}

/// The next version of a configuration.
fn listing(program: &Program) -> Program {
    let program = program.clone().set("outbox.table", "postrider.outbox,public.tenant");
    program.set("rabbitmq.routes", "public.tenant - own.{event_type}")
}

/// Lets a relay take over, write and deliver one event of the tenant, and stop.
async fn deliver_one(env: &TestEnv, program: &Program) -> Result<()> {
    let mut relay = RelayProcess::start(program)?;
    relay.wait_ready(LIMIT).await?;
    env.wait_message(&env.write_event_into("tenant").await?).await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    env.wait_slot_free().await
}

#[tokio::test]
async fn the_table_is_named_until_init_completes_its_removal() -> Result<()> {
    let mut env = with_tenant("rollback", Source::Wal).await?;
    env.set("recover.auto", "false");
    expect(&listing(&env.admin), "init", 0).await?;
    deliver_one(&env, &listing(&env.program)).await?;
    let mut relay = env.start_relay().await?;
    let missed = env.write_event_into("tenant").await?;
    relay.wait_metric("postrider_table_unread", &[("table", "public.tenant")], 1.0).await?;
    relay.wait_metric("postrider_gaps", &[], 1.0).await?;
    for (line, code) in [("status", 0), ("doctor", 0), ("recover", 1)] {
        expect_notice(&env.admin, line, code, NOT_READ).await?;
    }
    expect_notice(&env.admin, "doctor", 0, "PR-118").await?;
    expect_notice(&env.admin, "init --source polling", 1, "completes the removal").await?;

    expect_notice(&env.admin, "init --existing skip", 0, "did not read public.tenant for a time").await?;
    relay.wait_metric("postrider_table_unread", &[("table", "public.tenant")], 0.0).await?;
    relay.expect_drain().await?;
    env.expect_empty_queue().await?;
    expect(&env.admin, "recover", 0).await?;
    let message = env.next_message().await?;
    assert_eq!((message.message_id(), &*message.routing_key), (&*missed, "own.placed"));
    assert_eq!(env.gap_causes().await?, "");
    Ok(())
}

#[tokio::test]
async fn an_automatic_recovery_neither_sends_nor_hides_a_table_that_is_not_read() -> Result<()> {
    let env = with_tenant("rollback and lost slot", Source::Wal).await?;
    let mut relay = env.start_relay().await?;
    expect_notice(&listing(&env.admin).set("message.format", "envelope"), "init", 0, NOT_READ).await?;
    relay.expect_drain().await?;
    env.wait_slot_free().await?;
    env.write_event_into("tenant").await?;
    expect(&env.admin, "slot drop --yes", 0).await?;
    let id = env.write_event().await?;
    let mut relay = env.start_relay().await?;
    assert_eq!(env.next_message().await?.message_id(), id);
    relay.wait_metric("postrider_gaps", &[], 1.0).await?;
    assert_eq!(env.gap_causes().await?, "table_added");
    relay.expect_drain().await
}

#[tokio::test]
async fn an_automatic_recovery_opens_no_gap_for_an_added_table() -> Result<()> {
    let env = with_tenant("added and lost slot", Source::Wal).await?;
    expect(&listing(&env.admin), "init", 0).await?;
    deliver_one(&env, &env.program).await?;
    expect(&env.admin, "slot drop --yes", 0).await?;
    let id = env.write_event_into("tenant").await?;
    let mut relay = env.start_relay().await?;
    assert_eq!(env.wait_message(&id).await?.routing_key, "own.placed");
    env.wait_message(&env.write_event_into("tenant").await?).await?;
    assert_eq!(env.gap_causes().await?, "");
    relay.expect_drain().await
}

#[tokio::test]
async fn a_polled_table_that_returns_has_a_gap_only_since_its_removal() -> Result<()> {
    let env = with_tenant("polled table returns", Source::Polling).await?;
    expect(&listing(&env.admin), "init", 0).await?;
    deliver_one(&env, &listing(&env.program)).await?;
    let removed_at = env.text("select pg_snapshot_xmin(pg_current_snapshot())::text").await?;
    expect(&env.admin, "init", 0).await?;
    let trigger = env.text("select tgname::text from pg_trigger where tgrelid = 'tenant'::regclass").await?;
    env.execute(&format!("drop trigger {trigger} on tenant")).await?;
    env.expect_delivery().await?;
    assert_eq!(env.gap_causes().await?, "");
    let missed = env.write_event_into("tenant").await?;
    expect(&listing(&env.admin), "init", 0).await?;
    assert_eq!(
        env.text(&format!("select (gap_from >= '{removed_at}')::text from postrider.relay")).await?,
        "true"
    );
    expect(&listing(&env.admin), "recover", 0).await?;
    env.wait_message(&missed).await.map(drop)
}

#[tokio::test]
async fn a_polling_relay_with_other_settings_is_reported_and_misroutes_nothing() -> Result<()> {
    let env = with_tenant("polling with other settings", Source::Polling).await?;
    let mut relay = env.start_relay().await?;
    let by_region = |program| {
        listing(program).set("outbox.extra", "region").set("rabbitmq.routes", "public.tenant - {region}")
    };
    let notice = "sends the events of public.tenant with its own settings";
    // Only the tenant's table has the column, which init reports too.
    expect_notice(&by_region(&env.admin), "init", 0, notice).await?;
    for line in ["status", "doctor"] {
        expect_notice(&env.admin, line, 0, notice).await?;
    }
    env.write_event_into("tenant").await?;
    relay.wait_metric("postrider_events_quarantined_total", &[("reason", "missing_column")], 1.0).await?;
    env.expect_empty_queue().await?;
    expect(&env.admin, "init", 0).await?;
    ensure!(!expect(&env.admin, "status", 0).await?.0.contains(notice));
    relay.expect_drain().await
}
