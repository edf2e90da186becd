//! The polling state is ordinary table data, so it survives a promotion and a dump without recovery.

use anyhow::{Context as _, Result};
use nix::sys::signal::Signal;
use testenv::consumer::drain;
use testenv::{Postgres, PostgresOptions, Source, Stop, eventually};

use super::fixture::{event, load, stock_server};
use crate::support::{LIMIT, TestEnv, expect};

mod extended {
    use super::*;

    #[tokio::test]
    async fn a_running_relay_follows_a_promotion() -> Result<()> {
        let mut primary = stock_server().await?;
        let mut env = TestEnv::polling_on(&primary, "promotion").await?;
        let mut standby = primary.base_backup().await?;
        standby.configure(&[("primary_conninfo", primary.admin_url("postgres"))])?;
        standby.write("data/standby.signal", "")?;
        standby.start_again().await?;
        eventually("the standby to connect", LIMIT, async || {
            Ok(env.sql.query_opt("select from pg_stat_replication where state = 'streaming'", &[]).await?)
        })
        .await?;
        let hosts = format!(":{},127.0.0.1:{}/", primary.port(), standby.port());
        env.set("postgres.url", &env.relay_url().replace(&format!(":{}/", primary.port()), &hosts));
        let relay = env.start_relay().await?;
        let mut writer = env.write(&load());
        writer.wait_events(100, LIMIT).await?;
        env.add_fault_marker().await?;
        primary.stop(Stop::Fast).await?;
        writer.stop().await?;

        env.scope = env.scope.on_postgres_port(standby.port());
        env.sql = env.scope.connect().await?;
        env.execute("select pg_promote()").await?;
        env.write_some().await?;
        env.wait_acknowledged().await.with_context(|| relay.log_text())?;
        assert_eq!(env.gap_causes().await?, "");
        env.verify_polled(relay).await
    }

    /// The new primary lacks the last commits and assigns their numbers again, while the pooler keeps the relay's
    /// connections open.
    #[tokio::test]
    async fn numbers_reused_after_a_failover_behind_a_pooler_are_read_again() -> Result<()> {
        let mut server = stock_server().await?;
        let mut env = TestEnv::polling_on(&server, "hidden failover").await?;
        let _pooler = env.use_pooler("postrider_relay").await?;
        let relay = env.start_relay().await?;
        let stale = server.base_backup().await?;
        env.write_some().await?;
        env.wait_acknowledged().await?;
        assert_eq!(drain(&env.queue).await?.len(), 40);

        relay.signal(Signal::SIGSTOP)?;
        replace_data(&mut server, &stale).await?;
        env.sql = env.scope.connect().await?;
        env.write_some().await?;
        env.write_some().await?;
        env.add_fault_marker().await?;
        relay.signal(Signal::SIGCONT)?;
        env.verify_polled(relay).await
    }

    /// Restarts `server` at its own address with the data of `backup`.
    async fn replace_data(server: &mut Postgres, backup: &Postgres) -> Result<()> {
        server.stop(Stop::Immediate).await?;
        std::fs::copy(
            server.data_folder().join("postgresql.conf"),
            backup.data_folder().join("postgresql.conf"),
        )?;
        std::fs::remove_dir_all(server.data_folder())?;
        std::fs::rename(backup.data_folder(), server.data_folder())?;
        server.start_again().await
    }

    #[tokio::test]
    async fn pending_and_quarantined_events_survive_a_restore_into_another_cluster() -> Result<()> {
        let mut env = TestEnv::polling("dump").await?;
        env.set("quarantine.auto_retry", "false");
        env.set("retry.attempts", "1");
        let mut relay = env.start_relay().await?;
        let late = env.scope.named("late");
        env.execute(&event("a", 1, &format!("'{late}'"))).await?;
        env.write_some().await?;
        env.wait_acknowledged().await?;
        relay.expect_drain().await?;
        env.execute(&event("a", 2, "null")).await?;
        env.write_some().await?;

        let server = stock_server().await?;
        server.create_database(env.name()).await?;
        env.dump_into(&server, &[]).await?;
        move_to(&mut env, &server).await?;

        env.write_some().await?;
        let relay = env.start_relay().await?;
        env.wait_states(&[("a", "parked"), ("a", "parked")]).await?;
        env.queue.bind(&late, "#").await?;
        env.retry("--all").await?;
        expect(&env.program, "doctor", 0).await?;
        assert_eq!(env.gap_causes().await?, "");
        env.verify_polled(relay).await
    }

    #[tokio::test]
    async fn a_data_only_restore_keeps_pending_events_and_repeats_none() -> Result<()> {
        let mut env = TestEnv::polling("data only").await?;
        let mut relay = env.start_relay().await?;
        env.write_some().await?;
        env.wait_acknowledged().await?;
        relay.expect_drain().await?;
        env.write_some().await?;

        let server = stock_server().await?;
        server.create_database(env.name()).await?;
        env.dump_into(&server, &["--schema-only"]).await?;
        env.dump_into(&server, &["--data-only", "--disable-triggers"]).await?;
        move_to(&mut env, &server).await?;
        repair_triggers_and_verify(&env).await
    }

    #[tokio::test]
    async fn a_move_by_logical_replication_repeats_no_event() -> Result<()> {
        let publisher =
            Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::for_source(Source::Wal) })
                .await?;
        let mut env = TestEnv::polling_on(&publisher, "subscription").await?;
        let mut relay = env.start_relay().await?;
        env.write_some().await?;

        let server = stock_server().await?;
        server.create_database(env.name()).await?;
        env.dump_into(&server, &["--schema-only"]).await?;
        env.execute("create publication everything for all tables").await?;
        let subscriber = server.connect(env.name()).await?;
        for statement in [
            "alter table postrider.outbox disable trigger user",
            "alter table postrider.command disable trigger user",
            &format!(
                "create subscription everything connection '{}' publication everything",
                env.scope.admin_url()
            ),
        ] {
            subscriber.batch_execute(statement).await?;
        }
        env.write_some().await?;
        env.wait_acknowledged().await?;
        relay.expect_drain().await?;
        // Releasing the lease is the relay's last write.
        let caught_up = "select from postrider.poller where holder is null
                         and not exists (select from pg_subscription_rel where srsubstate <> 'r')";
        eventually("the subscriber to catch up", LIMIT, async || {
            Ok(subscriber.query_opt(caught_up, &[]).await?)
        })
        .await?;
        subscriber.batch_execute("drop subscription everything").await?;
        subscriber.batch_execute("select setval('shop.ledger_n_seq', max(n)) from shop.ledger").await?;
        move_to(&mut env, &server).await?;
        repair_triggers_and_verify(&env).await
    }

    /// Follows the manual's steps for a database that was filled while its triggers were disabled.
    async fn repair_triggers_and_verify(env: &TestEnv) -> Result<()> {
        expect(&env.admin, "init", 0).await?;
        expect(&env.admin, "recover --dismiss --yes", 0).await?;
        env.write_some().await?;
        let relay = env.start_relay().await?;
        assert_eq!(env.gap_causes().await?, "");
        env.verify_polled(relay).await
    }

    /// Points the test and its commands at the copy of its database on `server`.
    async fn move_to(env: &mut TestEnv, server: &Postgres) -> Result<()> {
        env.scope = env.scope.restored_on(server.port()).await?;
        env.sql = env.scope.connect().await?;
        env.grant().await?;
        env.admin = env.admin.clone().set("postgres.url", env.scope.admin_url());
        env.program = env.program.clone().set("postgres.url", env.relay_url());
        Ok(())
    }
}
