//! Stored events keep their order and their state when the database is restored or copied.

use anyhow::{Result, ensure};
use testenv::consumer::drain;
use testenv::{Postgres, PostgresOptions, Scope, Source};

use super::scheduled::Reminders;
use crate::support::{BINARY, LIMIT, RelayProcess, TestEnv, expect, with_shared_broker};

const GONE_BACK: &str = "the database may have gone back";

async fn start_server() -> Result<Postgres> {
    Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::for_source(Source::Wal) }).await
}

/// Writes an event whose body is its aggregate and number. Its time is far before any checkpoint.
async fn emit(env: &TestEnv, aggregate: &str, number: u8) -> Result<()> {
    let body = format!("'\"{aggregate}{number}\"'");
    env.execute(&format!(
        "select postrider.emit('order', '{aggregate}', 'placed', {body}, occurred_at => '2001-01-01')"
    ))
    .await
}

/// Points the test and its commands at the copy of its database on `server`.
async fn move_to(env: &mut TestEnv, server: &Postgres) -> Result<()> {
    env.scope = env.scope.on_postgres_port(server.port());
    env.sql = env.scope.connect().await?;
    env.grant().await?;
    env.admin = env.admin.clone().set("postgres.url", env.scope.admin_url());
    env.program = env.program.clone().set("postgres.url", env.relay_url());
    Ok(())
}

/// Restores parked, spilled, scheduled and cancelled rows into a cluster with less WAL, and runs `command` there.
async fn restore_and_continue(source: Source, command: &str) -> Result<()> {
    let (old, new) = tokio::try_join!(start_server(), start_server())?;
    let scope = Scope::create(with_shared_broker(&old).await?, "restore").await?;
    let mut env = TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await?;
    env.set("quarantine.auto_retry", "false");
    env.set("retry.attempts", "1");
    for _ in 0..3 {
        env.execute("select pg_current_xact_id(), pg_switch_wal()").await?;
    }
    if source == Source::Polling {
        env.execute("select setval('postrider.captured_seq_seq', (pg_current_wal_lsn() - '0/0')::bigint)")
            .await?;
    }
    env.queue.unbind(env.name(), "#").await?;
    let mut relay = env.start_relay().await?;
    for aggregate in ["parked", "spilled", "discarded"] {
        emit(&env, aggregate, 1).await?;
    }
    env.wait_rows("three parked rows", |rows| rows.len() == 3).await?;
    expect(&env.admin, "quarantine discard --aggregate order/discarded --yes", 0).await?;
    let mut reminders = Reminders::store(&env).await?;
    relay.expect_drain().await?;
    env.execute(
        "update postrider.quarantine set state = 'waiting', reason = 'follower' where aggregate_id = 'spilled';
         delete from postrider.outbox where aggregate_type = 'order'",
    )
    .await?;
    env.queue.bind(env.name(), "#").await?;
    reminders.add_unread(&env).await?;
    for aggregate in ["parked", "spilled"] {
        emit(&env, aggregate, 2).await?;
    }

    new.create_database(env.name()).await?;
    env.dump_into(&new, &[]).await?;
    move_to(&mut env, &new).await?;
    if source == Source::Polling {
        let mut relay = env.start_relay().await?;
        relay.wait_log(GONE_BACK, LIMIT).await?;
        env.wait_acknowledged().await?;
        relay.expect_drain().await?;
        env.execute("alter role postrider_relay replication").await?;
    }
    let (_, warnings) = expect(&env.admin, command, 0).await?;
    ensure!(source == Source::Polling || warnings.contains(GONE_BACK), "{warnings}");
    env.grant().await?;
    let mut relay = env.start_relay().await?;
    for aggregate in ["parked", "spilled"] {
        emit(&env, aggregate, 3).await?;
    }
    env.wait_acknowledged().await?;
    env.retry("--all").await?;
    env.wait_rows("the orders to be sent", |rows| {
        rows.iter().all(|row| {
            row["aggregate_type"] != "order" || row["state"] == "delivered" || row["state"] == "discarded"
        })
    })
    .await?;
    let mut bodies = reminders.verify(&env).await?;
    bodies.sort_by_key(|body| body.contains("spilled"));
    assert_eq!(bodies.concat().replace('"', ""), "parked1parked2parked3spilled1spilled2spilled3");
    relay.expect_drain().await
}

#[tokio::test]
async fn stored_events_stay_ahead_of_new_ones_after_a_restore() -> Result<()> {
    restore_and_continue(Source::Wal, "recover").await
}

/// Moves the test to a dump of its database, which replaces any database of that name on `server`.
async fn restore_into(env: &mut TestEnv, server: &Postgres) -> Result<()> {
    let drop = format!("drop database if exists {} (force)", env.name());
    server.connect("postgres").await?.batch_execute(&drop).await?;
    server.create_database(env.name()).await?;
    env.dump_into(server, &[]).await?;
    move_to(env, server).await
}

/// Restores an outbox with a skipped, a delivered and a missed event, runs `command`, and starts the relay.
async fn restore_and_start(source: Source, command: &str, is_same_cluster: bool) -> Result<()> {
    let (old, new) = tokio::try_join!(start_server(), start_server())?;
    let mut env = TestEnv::uninitialized_on(&old, "restored gap").await?;
    env.execute(postrider_postgres::SCHEMA_SQL).await?;
    let skipped = env.write_event().await?;
    expect(&env.admin, &format!("init --source {source} --existing skip"), 0).await?;
    env.grant().await?;
    env.expect_delivery().await?;
    let name = env.name().to_owned();
    let hide = async |env: &TestEnv| {
        let [hide, show] = match source {
            Source::Wal => {
                ["drop", "add"].map(|verb| format!("alter publication {name} {verb} table postrider.outbox"))
            }
            Source::Polling => ["disable", "enable always"]
                .map(|verb| format!("alter table postrider.outbox {verb} trigger postrider_capture_{name}")),
        };
        env.execute(&hide).await?;
        let id = env.write_event().await?;
        env.execute(&show).await?;
        anyhow::Ok(id)
    };
    // With polling, a restore opens no gap, but widens an open one to all rows.
    let missed = hide(&env).await?;
    expect(&env.admin, "init", 0).await?;
    env.wait_slot_free().await?;
    restore_into(&mut env, &new).await?;
    if is_same_cluster {
        restore_into(&mut env, &old).await?;
    }

    expect(&env.admin, command, 0).await?;
    let mut relay = env.start_relay().await?;
    let id = env.write_event().await?;
    assert_eq!(env.next_message().await?.message_id(), id, "{}", relay.log_text());
    relay.wait_log("the relay does not recover it by itself", LIMIT).await?;
    relay.expect_drain().await?;
    env.expect_empty_queue().await?;

    if command == "init" {
        env.recover_after_deletions().await?;
        let sent = drain(&env.queue).await?;
        let has = |id: &str| sent.iter().any(|message| message.message_id() == id);
        ensure!(has(&missed) && !has(&skipped), "{sent:?}");
    } else {
        expect(&env.admin, "recover --dismiss --yes", 0).await?;
    }
    let later = hide(&env).await?;
    let mut relay = env.start_relay().await?;
    env.wait_message(&later).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn the_relay_leaves_the_rows_of_a_restored_dump_to_an_operator() -> Result<()> {
    tokio::try_join!(
        Box::pin(restore_and_start(Source::Wal, "init", false)),
        Box::pin(restore_and_start(Source::Polling, "init", false)),
    )
    .map(drop)
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn a_new_slot_does_not_resend_a_dump_of_its_own_cluster() -> Result<()> {
        restore_and_start(Source::Wal, "slot create", true).await
    }

    #[tokio::test]
    async fn a_restored_database_can_switch_to_polling() -> Result<()> {
        restore_and_continue(Source::Wal, "init --source polling").await
    }

    #[tokio::test]
    async fn a_restored_polling_relay_can_switch_to_the_wal() -> Result<()> {
        restore_and_continue(Source::Polling, "init --source wal").await
    }

    #[tokio::test]
    async fn a_dump_restored_into_its_own_cluster_is_reported_and_not_resent() -> Result<()> {
        for source in [Source::Wal, Source::Polling] {
            let (server, interim) = tokio::try_join!(start_server(), start_server())?;
            let scope = Scope::create(with_shared_broker(&server).await?, "same cluster").await?;
            let mut env =
                TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await?;
            let mut relay = env.start_relay().await?;
            env.wait_message(&env.write_event().await?).await?;
            relay.expect_drain().await?;
            env.wait_slot_free().await?;
            interim.create_database(env.name()).await?;
            env.dump_into(&interim, &[]).await?;
            move_to(&mut env, &interim).await?;
            server
                .connect("postgres")
                .await?
                .batch_execute(&format!("drop database {} (force)", env.name()))
                .await?;
            server.create_database(env.name()).await?;
            env.dump_into(&server, &[]).await?;
            move_to(&mut env, &server).await?;
            let mut relay = RelayProcess::start(&env.program)?;
            relay.wait_log(GONE_BACK, LIMIT).await?;
            if source == Source::Wal {
                relay.expect_exit(1).await?;
            }
            env.expect_empty_queue().await?;
        }
        Ok(())
    }

    /// No relay has recorded a broker, so only the warning shows that this is a copy.
    #[tokio::test]
    async fn a_base_backup_is_reported_and_can_start_afresh() -> Result<()> {
        let server = start_server().await?;
        let mut env = TestEnv::on_server(&server, "staging").await?;
        env.write_event().await?;
        let mut copy = server.base_backup().await?;
        copy.start_again().await?;
        move_to(&mut env, &copy).await?;
        let (_, log) = expect(&env.program.clone().set("recover.auto", "false"), "run", 1).await?;
        ensure!(log.contains(GONE_BACK), "{log}");
        expect(&env.admin, "identity new --yes", 0).await?;
        let mut relay = env.start_relay().await?;
        let id = env.write_event().await?;
        assert_eq!(env.next_message().await?.message_id(), id);
        relay.expect_drain().await
    }
}
