//! Changes of `outbox.table` that the model test does not make: other settings, a withdrawn table, and another relay.

use anyhow::{Result, ensure};
use testenv::oracle::Slot;
use testenv::{Scope, Source};

use super::expect_notice;
use super::fixture::Service;
use crate::support::{LIMIT, TestEnv, expect};

const ADD_TENANT: &str =
    "create table tenant (like postrider.outbox including all); alter table tenant drop due_at";
const BOTH: &str = "postrider.outbox,public.tenant";

async fn with_wal_relay(test: &str) -> Result<TestEnv> {
    let env = TestEnv::uninitialized(Scope::shared(test).await?).await?;
    expect(&env.admin, "init --source wal", 0).await?;
    env.grant().await?;
    env.execute(&format!("{ADD_TENANT}; alter publication {} add table tenant", env.name())).await?;
    Ok(env)
}

#[tokio::test]
async fn the_printed_fix_moves_the_standard_outbox_without_a_second_relay() -> Result<()> {
    for source in [Source::Wal, Source::Polling] {
        let mut env = TestEnv::uninitialized(Scope::shared("first own table").await?).await?;
        expect(&env.admin, &format!("init --source {source}"), 0).await?;
        env.grant().await?;
        env.execute(ADD_TENANT).await?;
        env.set("outbox.table", "tenant");
        let (_, error) = expect(&env.admin, "init", 1).await?;
        let fixes: Vec<_> = error.lines().filter_map(|line| line.strip_prefix("  cure: ")).collect();
        let [statement, "postrider init"] = fixes[..] else { panic!("{error}") };
        env.execute(statement).await?;
        expect(&env.admin, "init", 0).await?;
        let id = env.write_event_into("tenant").await?;
        let mut relay = env.start_relay().await?;
        env.wait_message(&id).await?;
        assert_eq!(env.gap_causes().await?, "");
        assert_eq!(env.text("select count(*)::text from postrider.relay").await?, "1");
        relay.expect_drain().await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_relay_with_other_routes_leaves_an_added_table_alone_and_init_says_so() -> Result<()> {
    let mut env = with_wal_relay("other routes").await?;
    env.set("recover.auto", "false");
    let mut relay = env.start_relay().await?;
    env.set("outbox.table", BOTH);
    env.set("rabbitmq.routing_key", "{table}.{event_type}");
    expect_notice(&env.admin, "init", 0, "must not write to public.tenant until").await?;
    env.write_event_into("tenant").await?;
    let id = env.write_event().await?;
    assert_eq!(env.next_message().await?.message_id(), id);
    relay.expect_drain().await?;
    env.expect_repairable_gap("table_added", "tenant").await
}

#[tokio::test]
async fn a_relay_outlives_an_added_table_whose_migration_is_undone() -> Result<()> {
    let env = with_wal_relay("undone migration").await?;
    let mut relay = env.start_relay().await?;
    let old = env.write_event_into("tenant").await?;
    env.wait_acknowledged().await?;
    let next = env.admin.clone().set("outbox.table", BOTH);
    expect_notice(&next, "init --existing skip", 0, "now also reads public.tenant").await?;
    let id = env.write_event_into("tenant").await?;
    assert_eq!(env.next_message().await?.message_id(), id, "{old} must not be sent");
    env.execute("drop table tenant").await?;
    relay.wait_log("the tables that init has added are not read", LIMIT).await?;
    env.wait_message(&env.write_event().await?).await?;
    assert_eq!(env.gap_causes().await?, "");
    relay.expect_drain().await
}

#[tokio::test]
async fn a_recovery_with_the_old_configuration_does_not_hide_the_events_of_an_added_table() -> Result<()> {
    let env = with_wal_relay("recovery before handover").await?;
    expect(&env.admin.clone().set("outbox.table", BOTH), "init", 0).await?;
    let id = env.write_event_into("tenant").await?;
    expect(&env.admin, "slot drop --yes", 0).await?;
    expect(&env.admin, "recover", 0).await?;
    assert_eq!(env.next_message().await?.message_id(), id);
    Ok(())
}

#[tokio::test]
async fn after_the_handover_a_table_can_be_removed_without_init() -> Result<()> {
    let env = with_wal_relay("removed again").await?;
    expect(&env.admin.clone().set("outbox.table", BOTH), "init", 0).await?;
    let mut relay = env.program.clone().set("outbox.table", BOTH).run()?;
    relay.wait_ready(LIMIT).await?;
    ensure!(relay.terminate(LIMIT).await?.success());
    Slot::wait_free(&env.sql, env.name(), LIMIT).await?;
    let mut relay = env.start_relay().await?;
    env.write_event_into("tenant").await?;
    let id = env.write_event().await?;
    assert_eq!(env.next_message().await?.message_id(), id);
    relay.expect_drain().await
}

#[tokio::test]
async fn commands_name_the_slot_and_the_stored_events_of_a_former_relay() -> Result<()> {
    let env = TestEnv::uninitialized(Scope::shared("former relay").await?).await?;
    let (mut former, tenant) = (Service::new(&env, "shared").await?, Service::new(&env, "tenant").await?);
    env.execute("alter table tenant alter id set default nextval('shared_id_seq')").await?;
    former.admin = former.admin.set("outbox.table", "shared,tenant");
    former.init(Source::Wal).await?;
    env.execute("insert into tenant (aggregate_id, due) values ('42', now() + '1 day')").await?;
    former.catch_up().await?;
    former.admin = former.admin.set("outbox.table", "shared");
    expect(&former.admin, "init", 0).await?;
    former.catch_up().await?;
    expect(&tenant.admin, "init --source polling --existing skip", 0).await?;
    tenant.init(Source::Polling).await?;

    for line in ["status", "doctor"] {
        expect_notice(&tenant.admin, line, 0, &format!("no relay reads the slot {}", former.name)).await?;
    }
    expect_notice(&tenant.admin, "doctor", 0, "PR-119").await?;
    let erase = "erase --aggregate customer/42 --yes";
    let (_, notices) = expect(&tenant.operator(), erase, 0).await?;
    ensure!(
        notices.contains(&format!("the relay {} still stores 1 matching event", former.name)),
        "{notices}"
    );
    let (_, fix) = notices.trim_end().rsplit_once("configuration: postrider ").expect("a fix");
    // The former relay's operator may not search the table that has moved.
    let fix = format!("{} --yes", fix.lines().next().unwrap_or_default());
    expect_notice(&former.operator(), &fix, 1, "not erased in public.tenant").await?;
    expect(&former.operator(), &format!("{fix} --except public.tenant"), 0).await?;
    ensure!(!expect(&tenant.operator(), erase, 0).await?.1.contains("still stores"));
    Ok(())
}
