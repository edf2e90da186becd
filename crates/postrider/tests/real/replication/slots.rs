//! Slots that are missing, invalidated, recreated or used by another consumer.

use anyhow::Result;
use testenv::{Postgres, PostgresOptions, eventually};

use crate::support::{
    LIMIT, RelayProcess, TestEnv, expect, expect_fatal_error, observe_for, wait_fatal_error,
};

#[tokio::test]
async fn missing_slot_is_fatal_and_is_not_created() -> Result<()> {
    let mut env = TestEnv::new("no slot").await?;
    env.set("recover.auto", "false");
    env.expect_delivery().await?;
    env.execute(&format!("select pg_drop_replication_slot('{}')", env.name())).await?;
    let phrase = format!("the slot {} does not exist", env.name());
    let error = expect_fatal_error(&env.program, &[&phrase, "the relay does not recreate it"]).await?;
    let query = format!("select count(*)::text from pg_replication_slots where slot_name = '{}'", env.name());
    assert_eq!(env.text(&query).await?, "0");
    assert_eq!(error.fixes, ["postrider recover"]);
    env.apply_fixes(&error).await?;
    env.expect_delivery().await
}

/// Writes WAL until the server invalidates the slot.
async fn invalidate_slot(env: &TestEnv) -> Result<()> {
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
async fn recreated_slot_is_detected_after_a_clean_shutdown() -> Result<()> {
    let mut env = TestEnv::new("replaced slot").await?;
    env.set("recover.auto", "false");
    let mut relay = env.start_relay().await?;
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    relay.expect_drain().await?;
    let left =
        format!("select coalesce(watermark::text, '') from postrider.relay where slot = '{}'", env.name());
    // On a busy server the relay may exit before it records its position. It then uses the transaction count.
    let evidence = if env.text(&left).await?.is_empty() {
        println!("the slot's position is not recorded:\n{}", relay.log_text());
        "transactions, but the recorded one"
    } else {
        "but the last relay left it at"
    };
    recreate_slot(&env).await?;
    let error = env.expect_error_and_fix(&["is not the one that was recorded", evidence]).await?;
    assert_eq!(error.fixes.len(), 1, "the gap is accepted by one statement: {:?}", error.fixes);
    Ok(())
}

#[tokio::test]
async fn recreated_slot_is_detected_after_a_crash() -> Result<()> {
    let mut env = TestEnv::new("replaced slot killed").await?;
    env.set("recover.auto", "false");
    let mut relay = env.start_relay().await?;
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    // After a crash, only the recorded count of decoded transactions identifies the slot.
    let counted =
        format!("select (decoded_txns > 0)::text from postrider.relay where slot = '{}'", env.name());
    eventually("the count of decoded transactions", LIMIT, async || {
        env.write_event().await?;
        Ok((env.text(&counted).await? == "true").then_some(()))
    })
    .await?;
    relay.kill().await?;
    env.wait_slot_free().await?;
    recreate_slot(&env).await?;
    let error = expect_fatal_error(
        &env.program,
        &["is not the one that was recorded", "transactions, but the recorded one"],
    )
    .await?;
    env.apply_fixes(&error).await?;
    env.queue.purge().await?;
    env.expect_delivery().await
}

/// Drops and recreates the slot, with an event in between.
async fn recreate_slot(env: &TestEnv) -> Result<()> {
    let name = env.name();
    env.execute(&format!("select pg_drop_replication_slot('{name}')")).await?;
    env.write_event().await?;
    env.execute(&format!("select pg_create_logical_replication_slot('{name}', 'pgoutput')")).await
}

#[tokio::test]
async fn manually_created_slot_is_accepted_after_init() -> Result<()> {
    // Use a private server. Other slots would hold back the new slot's `catalog_xmin` and make it look older
    // than the publication.
    let server = Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::default() }).await?;
    let env = TestEnv::on_server(&server, "unrecorded slot").await?;
    let name = env.name();
    env.execute(&format!("select pg_drop_replication_slot('{name}'); delete from postrider.relay")).await?;
    env.execute(&format!("select pg_create_logical_replication_slot('{name}', 'pgoutput')")).await?;
    let error = env.expect_error_and_fix(&["is not recorded in postrider.relay"]).await?;
    assert_eq!(error.fixes, ["postrider init --existing skip"]);

    env.execute("drop table postrider.relay").await?;
    let error = expect_fatal_error(&env.program, &["the schema postrider is incomplete"]).await?;
    assert_eq!(error.fixes, ["postrider init"]);
    Ok(())
}

#[tokio::test]
async fn physical_or_foreign_slot_is_fatal() -> Result<()> {
    let env = TestEnv::new("other slot").await?;
    let name = env.name();
    env.execute(&format!(
        "select pg_drop_replication_slot('{name}'); select pg_create_physical_replication_slot('{name}')"
    ))
    .await?;
    expect_new_slot_name(&env, "is a physical slot").await?;

    let other = TestEnv::new("other slot elsewhere").await?;
    env.execute(&format!("select pg_drop_replication_slot('{name}')")).await?;
    other.execute(&format!("select pg_create_logical_replication_slot('{name}', 'pgoutput')")).await?;
    expect_new_slot_name(&env, &format!("is a slot of the database {}", other.name())).await?;
    let (_, stderr) = expect(&env.admin, "slot drop --yes", 1).await?;
    assert!(stderr.contains(&format!("it belongs to the database {}", other.name())), "{stderr}");
    Ok(())
}

/// Checks that the printed fix uses a new slot name and leaves the existing slot alone.
async fn expect_new_slot_name(env: &TestEnv, phrase: &str) -> Result<()> {
    let error = expect_fatal_error(&env.program, &[phrase]).await?;
    let free = format!("postrider_{}", env.name());
    let fixes =
        [format!("postrider --set postgres.slot={free} init"), format!("set postgres.slot = {free:?}")];
    assert_eq!(error.fixes, fixes);
    let (_, stderr) = expect(&env.admin, "init --dry-run", 1).await?;
    assert!(stderr.contains(phrase) && stderr.contains(&fixes[0]), "{stderr}");
    env.apply_fix(&fixes[0]).await?;
    let mut relay = RelayProcess::start(&env.program.clone().set("postgres.slot", &free))?;
    relay.wait_ready(LIMIT).await?;
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    relay.expect_drain().await?;
    env.execute(&format!("select pg_drop_replication_slot('{free}')")).await
}

#[tokio::test]
async fn second_relay_logs_standby_once_and_takes_over() -> Result<()> {
    let env = TestEnv::new("standby").await?;
    let mut first = env.start_relay().await?;
    let mut second = RelayProcess::start(&env.program)?;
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

mod versioned {
    use super::*;

    #[tokio::test]
    async fn invalidated_slot_is_fatal_at_runtime_and_at_startup() -> Result<()> {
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
        env.set("recover.auto", "false");
        env.program = env.program.clone().set("quarantine.scope", "halt");
        let mut relay = env.start_relay().await?;
        // An undeliverable event pauses the relay and keeps the slot from advancing.
        env.execute(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, headers)
                 values ('order', '1', 'placed', '{\"CC\": 1}')",
        )
        .await?;
        relay.wait_reason("held", LIMIT).await?;
        invalidate_slot(&env).await?;
        let phrase = format!("the slot {} is lost (", env.name());
        let error = wait_fatal_error(&mut relay, &[&phrase, "postrider recover"]).await?;
        assert_eq!(error.fixes, ["postrider recover"]);
        let error = expect_fatal_error(&env.program, &[&phrase]).await?;
        env.apply_fixes(&error).await?;
        env.expect_delivery().await?;

        invalidate_slot(&env).await?;
        env.expect_error_and_fix(&[&phrase]).await.map(drop)
    }
}
