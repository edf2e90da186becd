//! Slots that are missing, lost, replaced or somebody else's.

use anyhow::Result;
use testenv::{Postgres, PostgresOptions, eventually};

use crate::support::{
    LIMIT, RelayProcess, TestEnv, expect, expect_fatal_error, observe_for, wait_fatal_error,
};

#[tokio::test]
async fn a_missing_slot_is_a_stop_and_never_made_in_silence() -> Result<()> {
    let env = TestEnv::new("no slot").await?;
    env.expect_delivery().await?;
    env.execute(&format!("select pg_drop_replication_slot('{}')", env.name())).await?;
    let says = format!("the slot {} does not exist", env.name());
    let stop = expect_fatal_error(&env.rig.program, &[&says, "a relay never creates a slot"]).await?;
    let query = format!("select count(*)::text from pg_replication_slots where slot_name = '{}'", env.name());
    assert_eq!(env.text(&query).await?, "0");
    assert_eq!(stop.fixes, ["postrider recover"]);
    env.apply_fixes(&stop).await?;
    env.expect_delivery().await
}

#[tokio::test]
async fn a_lost_slot_is_a_stop_while_running_and_at_the_start() -> Result<()> {
    let options = PostgresOptions {
        fsync: false,
        max_slot_wal_keep_size_mb: Some(1),
        settings: vec![
            ("min_wal_size".to_owned(), "32MB".to_owned()),
            ("max_wal_size".to_owned(), "48MB".to_owned()),
        ],
        ..PostgresOptions::default()
    };
    let server = Postgres::start(options).await?;
    let mut env = TestEnv::on_server(&server, "lost slot").await?;
    env.rig.program = env.rig.program.clone().set("quarantine.scope", "halt");
    let mut relay = env.start_relay().await?;
    // An event that is held: the slot cannot follow.
    env.execute(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, headers)
             values ('order', '1', 'placed', '{\"CC\": 1}')",
    )
    .await?;
    relay.wait_reason("held", LIMIT).await?;
    lose(&env).await?;
    let says = format!("the slot {} is lost (", env.name());
    let stop = wait_fatal_error(&mut relay, &[&says, "postrider recover"]).await?;
    assert_eq!(stop.fixes, ["postrider recover"]);
    let stop = expect_fatal_error(&env.rig.program, &[&says]).await?;
    env.apply_fixes(&stop).await?;
    env.expect_delivery().await?;

    lose(&env).await?;
    env.expect_error_and_fix(&[&says]).await.map(drop)
}

/// Writes WAL until the server gives the slot up.
async fn lose(env: &TestEnv) -> Result<()> {
    let lost = format!("select wal_status from pg_replication_slots where slot_name = '{}'", env.name());
    eventually("the slot to be lost", LIMIT, async || {
        env.execute("create table if not exists filler (a text); insert into filler values ('x')").await?;
        env.execute("select pg_switch_wal()").await?;
        env.execute("checkpoint").await?;
        Ok((env.text(&lost).await? == "lost").then_some(()))
    })
    .await
}

#[tokio::test]
async fn a_slot_made_again_behind_a_stopped_relay_is_noticed() -> Result<()> {
    let env = TestEnv::new("replaced slot").await?;
    let mut relay = env.start_relay().await?;
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    relay.expect_drain().await?;
    let left =
        format!("select coalesce(watermark::text, '') from postrider.relay where slot = '{}'", env.name());
    // Where a busy server kept it from writing that down, the count of transactions tells.
    let evidence = if env.text(&left).await?.is_empty() {
        println!("the slot's place is not recorded:\n{}", relay.log_text());
        "transactions, but the recorded one"
    } else {
        "but the last relay left it at"
    };
    replace(&env).await?;
    let stop = env.expect_error_and_fix(&["is not the one that was recorded", evidence]).await?;
    assert_eq!(stop.fixes.len(), 1, "the gap is accepted by one statement: {:?}", stop.fixes);
    Ok(())
}

#[tokio::test]
async fn a_slot_made_again_behind_a_killed_relay_is_noticed() -> Result<()> {
    let env = TestEnv::new("replaced slot killed").await?;
    let mut relay = env.start_relay().await?;
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    // It is known only by what it has decoded, once the server has said so.
    let counted =
        format!("select (decoded_txns > 0)::text from postrider.relay where slot = '{}'", env.name());
    eventually("the count of decoded transactions", LIMIT, async || {
        env.write_event().await?;
        Ok((env.text(&counted).await? == "true").then_some(()))
    })
    .await?;
    relay.kill().await?;
    env.wait_slot_free().await?;
    replace(&env).await?;
    let stop = expect_fatal_error(
        &env.rig.program,
        &["is not the one that was recorded", "transactions, but the recorded one"],
    )
    .await?;
    env.apply_fixes(&stop).await?;
    env.rig.queue.purge().await?;
    env.expect_delivery().await
}

/// Drops the slot and makes one of the same name, with an event in between.
async fn replace(env: &TestEnv) -> Result<()> {
    let name = env.name();
    env.execute(&format!("select pg_drop_replication_slot('{name}')")).await?;
    env.write_event().await?;
    env.execute(&format!("select pg_create_logical_replication_slot('{name}', 'pgoutput')")).await
}

#[tokio::test]
async fn a_slot_made_by_hand_is_taken_once_it_is_recorded() -> Result<()> {
    // Another slot of the server would lend the new one its age, and nobody could tell what it has missed.
    let server = Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::default() }).await?;
    let env = TestEnv::on_server(&server, "unrecorded slot").await?;
    let name = env.name();
    env.execute(&format!("select pg_drop_replication_slot('{name}'); delete from postrider.relay")).await?;
    env.execute(&format!("select pg_create_logical_replication_slot('{name}', 'pgoutput')")).await?;
    let stop = env.expect_error_and_fix(&["is not recorded in postrider.relay"]).await?;
    assert_eq!(stop.fixes, ["postrider init"]);
    Ok(())
}

#[tokio::test]
async fn a_slot_of_another_kind_or_database_is_a_stop() -> Result<()> {
    let env = TestEnv::new("other slot").await?;
    let name = env.name();
    env.execute(&format!(
        "select pg_drop_replication_slot('{name}'); select pg_create_physical_replication_slot('{name}')"
    ))
    .await?;
    takes_another_name(&env, "is a physical slot").await?;

    let other = TestEnv::new("other slot elsewhere").await?;
    env.execute(&format!("select pg_drop_replication_slot('{name}')")).await?;
    other.execute(&format!("select pg_create_logical_replication_slot('{name}', 'pgoutput')")).await?;
    takes_another_name(&env, &format!("is a slot of the database {}", other.name())).await?;
    let (_, said) = expect(&env.rig.admin, "slot drop --yes", 1).await?;
    assert!(said.contains(&format!("it belongs to the database {}", other.name())), "{said}");
    Ok(())
}

/// Whose slot it is, it stays: the cure is a slot of one's own.
async fn takes_another_name(env: &TestEnv, says: &str) -> Result<()> {
    let stop = expect_fatal_error(&env.rig.program, &[says]).await?;
    let free = format!("postrider_{}", env.name());
    let fixes =
        [format!("postrider --set postgres.slot={free} init"), format!("set postgres.slot = {free:?}")];
    assert_eq!(stop.fixes, fixes);
    env.apply_fix(&fixes[0]).await?;
    let mut relay = RelayProcess::start(&env.rig.program.clone().set("postgres.slot", &free))?;
    relay.wait_ready(LIMIT).await?;
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    relay.expect_drain().await?;
    env.execute(&format!("select pg_drop_replication_slot('{free}')")).await
}

#[tokio::test]
async fn a_second_relay_stands_by_and_says_so_once() -> Result<()> {
    let env = TestEnv::new("standby").await?;
    let mut first = env.start_relay().await?;
    let mut second = RelayProcess::start(&env.rig.program)?;
    second.wait_reason("standby", LIMIT).await?;
    assert_eq!(second.get("/readyz?standby=ok").await?.status, 200);
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    observe_for(std::time::Duration::from_secs(1)).await;
    assert_eq!(second.count_lines("standby: the replication slot is active"), 1, "{}", second.log_text());
    first.expect_drain().await?;
    second.wait_ready(LIMIT).await?;
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    second.expect_drain().await
}
