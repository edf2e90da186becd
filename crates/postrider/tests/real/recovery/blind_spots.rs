//! Ways in which events could be skipped or resent without anyone noticing.

use std::time::Duration;

use anyhow::{Result, ensure};
use testenv::{Postgres, PostgresOptions, Scope, eventually};
use tokio::process::Command;

use crate::support::{
    LIMIT, RelayProcess, TestEnv, command, expect, expect_fatal_error, observe_for, wait_fatal_error,
};

#[tokio::test]
async fn a_slot_moved_after_a_kill_is_a_gap() -> Result<()> {
    let mut env = TestEnv::new("moved slot").await?;
    env.set("recover.auto", "false");
    let mut relay = env.start_relay().await?;
    env.wait_message(&env.write_event().await?).await?;
    env.wait_acknowledged().await?;
    relay.kill().await?;
    env.wait_slot_free().await?;
    let skipped = env.write_event().await?;
    env.execute("select pg_replication_slot_advance(slot, pg_current_wal_lsn()) from postrider.relay")
        .await?;
    command(&env.admin, "prune --older-than 0s --yes").await?;
    let error = expect_fatal_error(&env.program, &["is not the one that was recorded"]).await?;
    assert_eq!(env.gap_causes().await?, "slot_replaced");
    env.apply_fixes(&error).await?;
    command(&env.admin, "prune --older-than 0s --yes").await?;
    expect(&env.admin, "recover", 0).await?;
    env.wait_message(&skipped).await.map(drop)
}

#[tokio::test]
async fn a_client_that_reads_the_slot_beside_a_standby_relay_is_a_gap() -> Result<()> {
    let server = Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::default() }).await?;
    let mut env = TestEnv::on_server(&server, "other reader").await?;
    env.set("recover.auto", "false");
    let mut relay = env.start_relay().await?;
    relay.kill().await?;
    env.wait_slot_free().await?;
    let _reader = Command::new(server.bin().join("pg_recvlogical"))
        .args(["--dbname", &env.scope.admin_url(), "--slot", env.name(), "--start", "--no-loop"])
        .args(["--status-interval=1", "--fsync-interval=1", "--option=proto_version=1"])
        .arg(format!("--option=publication_names={}", env.name()))
        .arg("--file")
        .arg(server.socket_folder().join("changes"))
        .kill_on_drop(true)
        .spawn()?;
    eventually("the client to take the slot", LIMIT, async || {
        Ok(env.sql.query_opt("select from pg_replication_slots where active", &[]).await?)
    })
    .await?;
    let mut standby = RelayProcess::start(&env.program)?;
    env.write_event().await?;
    env.wait_acknowledged().await?;
    wait_fatal_error(&mut standby, &["is not the one that was recorded"]).await?;
    assert_eq!(env.gap_causes().await?, "slot_replaced");
    command(&env.admin, "prune --older-than 0s --yes").await?;
    assert_eq!(env.text("select count(*)::text from postrider.outbox").await?, "1");
    Ok(())
}

/// Storing a position writes WAL, which must not cause the next store. Nor may the search for due events write any.
#[tokio::test]
async fn an_idle_relay_stops_writing() -> Result<()> {
    let settings = vec![("autovacuum".to_owned(), "off".to_owned())];
    let server =
        Postgres::start(PostgresOptions { fsync: false, settings, ..PostgresOptions::default() }).await?;
    let env = TestEnv::on_server(&server, "idle wal").await?;
    let mut relay = env.start_relay().await?;
    env.execute("select postrider.emit('order', '1', 'reminder', '{}', due_at => now() + interval '1 day')")
        .await?;
    env.wait_message(&env.write_event().await?).await?;
    env.wait_acknowledged().await?;
    let end = "select pg_current_wal_insert_lsn()::text";
    eventually("a survey and many checks without new WAL", LIMIT, async || {
        let before = env.text(end).await?;
        observe_for(Duration::from_millis(1500)).await;
        Ok((env.text(end).await? == before).then_some(()))
    })
    .await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_recovery_of_rewritten_rows_is_left_to_an_operator() -> Result<()> {
    let env = TestEnv::new("rewritten").await?;
    env.execute(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, occurred_at)
         select 'order', n, 'placed', now() - interval '7 days' from generate_series(1, 200) n",
    )
    .await?;
    expect(&env.admin, "slot advance --to end --yes", 0).await?;
    env.execute("alter table postrider.outbox alter event_version type bigint").await?;
    env.execute(&format!("alter publication {} set (publish = 'insert')", env.name())).await?;
    let mut relay = env.start_relay().await?;
    relay.wait_log("automatic recovery is left to an operator", LIMIT).await?;
    let id = env.write_event().await?;
    assert_eq!(env.next_message().await?.message_id(), id);
    assert_eq!(env.gap_causes().await?, "publication_changed");
    relay.expect_drain().await
}

#[tokio::test]
async fn the_fix_for_a_dropped_polling_schema_keeps_the_source_and_the_rows() -> Result<()> {
    let mut env = TestEnv::uninitialized(Scope::shared("dropped schema").await?).await?;
    env.set("outbox.table", "public.o");
    env.execute(
        "create table o (id uuid default gen_random_uuid(), aggregate_type text, aggregate_id text, event_type text,
           payload json)",
    )
    .await?;
    expect(&env.admin, "init --source polling", 0).await?;
    env.execute(&format!(
        "begin; alter table o rename to old; create table o (like old including all);
         select postrider.start_polling('{}', '{{public.o}}'); commit",
        env.name()
    ))
    .await?;
    env.grant().await?;
    let mut relay = RelayProcess::start(&env.program)?;
    relay.wait_ready(LIMIT).await?;
    // Dropping the schema can deadlock with a round of the relay.
    eventually("the schema to be dropped", LIMIT, async || {
        Ok(env.execute("drop schema postrider cascade").await.ok())
    })
    .await?;
    let id = env.write_event_into("o").await?;
    let error = wait_fatal_error(&mut relay, &["--source polling --existing publish"]).await?;
    assert_eq!(expect_fatal_error(&env.program, &[]).await?.fixes, error.fixes);
    for init in ["init", "init --source polling"] {
        let (_, refusal) = expect(&env.admin, init, 1).await?;
        ensure!(refusal.contains(&error.fixes[0]), "{refusal}");
    }
    env.apply_fixes(&error).await?;
    assert_eq!(env.text("select source from postrider.relay").await?, "polling");
    env.wait_message(&id).await.map(drop)
}

#[tokio::test]
async fn another_consumers_slot_is_changed_only_by_name() -> Result<()> {
    let env = TestEnv::new("not ours").await?;
    let name = env.name();
    env.execute(&format!(
        "select pg_drop_replication_slot('{name}'), pg_create_physical_replication_slot('{name}')"
    ))
    .await?;
    for command in [
        "slot advance --to end --yes",
        "slot drop --yes",
        "slot adopt --yes",
        "recover",
        "init --source polling",
    ] {
        let (_, refusal) = expect(&env.admin, command, 1).await?;
        ensure!(refusal.contains("is a physical slot"), "{command}: {refusal}");
    }
    let (_, notice) = expect(&env.admin, &format!("slot drop {name} --yes"), 0).await?;
    ensure!(notice.contains("may belong to another consumer"), "{notice}");
    Ok(())
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn an_invalidated_slot_of_another_database_is_not_dropped() -> Result<()> {
        let options = PostgresOptions {
            fsync: false,
            max_slot_wal_keep_size_mb: Some(1),
            ..PostgresOptions::default()
        };
        let server = Postgres::start(options).await?;
        let env = TestEnv::on_server(&server, "lost elsewhere").await?;
        expect(&env.admin, "slot drop --yes", 0).await?;
        let create = format!("select pg_create_logical_replication_slot('{}', 'pgoutput')", env.name());
        server.connect("postgres").await?.batch_execute(&create).await?;
        let status = "select wal_status from pg_replication_slots";
        eventually("the slot to be lost", LIMIT, async || {
            env.execute("select pg_current_xact_id(), pg_switch_wal(); checkpoint").await?;
            Ok((env.text(status).await? == "lost").then_some(()))
        })
        .await?;
        for (program, command) in [(&env.admin, "recover"), (&env.program, "run")] {
            let (_, refusal) = expect(program, command, 1).await?;
            ensure!(refusal.contains("is a slot of the database postgres"), "{refusal}");
        }
        assert_eq!(env.text(status).await?, "lost");
        Ok(())
    }

    #[tokio::test]
    async fn a_walsender_that_decodes_a_large_transaction_is_kept() -> Result<()> {
        let options =
            PostgresOptions { fsync: false, wal_sender_timeout_ms: Some(1000), ..PostgresOptions::default() };
        let server = Postgres::start(options).await?;
        let mut env = TestEnv::on_server(&server, "busy walsender").await?;
        // A streaming walsender would not be silent.
        env.set("postgres.streaming", "false");
        env.execute("grant pg_read_all_stats to postrider_relay; create table other (n integer)").await?;
        env.execute("insert into other select generate_series(1, 1500000)").await?;
        let id = env.write_event().await?;
        let mut relay = env.start_relay().await?;
        env.wait_message(&id).await?;
        assert_eq!(relay.count_lines("but nothing arrived after"), 0, "{}", relay.log_text());
        relay.expect_drain().await
    }
}
