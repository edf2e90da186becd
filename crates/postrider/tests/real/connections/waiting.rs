//! A relay that waits keeps its connection, and still notices when it can or cannot take over.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use testenv::link::delay::Delay;
use testenv::relay::Program;
use testenv::{Link, Postgres, PostgresOptions, Protocol, Scope, Source, Sql, eventually};

use crate::support::{BINARY, LIMIT, RelayProcess, TestEnv, observe_for, with_shared_broker};

/// A private server that logs its logins.
struct Site {
    env: TestEnv,
    server: Postgres,
}

impl Site {
    async fn start(source: Source, walsenders: u32) -> Result<Self> {
        let settings = vec![
            ("log_connections".to_owned(), "on".to_owned()),
            ("max_wal_senders".to_owned(), walsenders.to_string()),
        ];
        let server = Postgres::start(PostgresOptions {
            fsync: false,
            settings,
            ..PostgresOptions::for_source(source)
        })
        .await?;
        let scope = Scope::create(with_shared_broker(&server).await?, "waiting").await?;
        let env = TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await?;
        Ok(Self { env, server })
    }

    /// The relay whose logins are counted.
    fn observed(&self, port: u16) -> Program {
        let url = self.env.scope.on_postgres_port(port).postgres_url("postrider_relay", "relay-secret");
        self.env.program.clone().set("postgres.url", url + "?application_name=observed")
    }

    /// Checks that the observed relay logs in only `per_probe` times in ten seconds. Two more probes are allowed, because a
    /// busy machine can make a connection look dead.
    async fn expect_few_logins(&self, per_probe: usize) -> Result<()> {
        let logins = || self.server.log().matches("application_name=observed").count();
        let (before, started) = (logins(), Instant::now());
        ensure!(before > 0, "the server does not log the logins");
        observe_for(Duration::from_secs(12)).await;
        let (count, seconds) = (logins() - before, usize::try_from(started.elapsed().as_secs())?);
        ensure!(
            count <= per_probe * (seconds / 10 + 3),
            "{count} logins in {seconds} s:\n{}",
            self.server.log()
        );
        Ok(())
    }

    /// Starts the active relay, and returns it with its link to the broker.
    async fn start_active(&self) -> Result<(RelayProcess, Link)> {
        let link = Link::start(self.env.scope.addresses().rabbitmq_port, Protocol::Amqp)?;
        let program = self.env.program.clone().set("rabbitmq.url", link.through(&self.env.scope.amqp_url()));
        let mut active = RelayProcess::start(&program)?;
        active.wait_ready(LIMIT).await?;
        Ok((active, link))
    }

    async fn expect_active(&self, relay: &mut RelayProcess) -> Result<()> {
        relay.wait_ready(LIMIT).await?;
        self.env.wait_message(&self.env.write_event().await?).await.map(drop)
    }

    async fn wait_count(&self, rows: &str, count: usize) -> Result<()> {
        let query = format!("select from {rows}");
        eventually(&query, LIMIT, async || {
            Ok((self.env.sql.query(&query, &[]).await?.len() == count).then_some(()))
        })
        .await
    }
}

async fn start_waiting(program: &Program, reason: &str) -> Result<RelayProcess> {
    let mut relay = RelayProcess::start(program)?;
    relay.wait_reason(reason, LIMIT).await?;
    Ok(relay)
}

async fn with_both_sources(test: impl AsyncFn(Site, Source) -> Result<()>) -> Result<()> {
    let test = &test;
    let cases = [Source::Wal, Source::Polling]
        .map(|source| Box::pin(async move { test(Site::start(source, 4).await?, source).await }));
    try_join_all(cases).await.map(drop)
}

#[tokio::test]
async fn a_standby_rarely_logs_in_and_takes_over_despite_a_dead_connection() -> Result<()> {
    with_both_sources(async |site, source| {
        let mut active = site.env.start_relay().await?;
        let link = Link::start(site.server.port(), Protocol::Postgres)?;
        let mut standby = start_waiting(&site.observed(link.port()), "standby").await?;
        site.expect_active(&mut active).await?;
        site.expect_few_logins(if source == Source::Wal { 2 } else { 1 }).await?;
        link.silence(true);
        active.kill().await?;
        let killed = Instant::now();
        site.expect_active(&mut standby).await?;
        println!("{source}: delivery resumed after {:.1?}", killed.elapsed());
        Ok(())
    })
    .await
}

mod extended {
    use super::*;

    async fn behind_a_recovery() -> Result<()> {
        let site = Site::start(Source::Wal, 4).await?;
        let lock = "select pg_advisory_lock(hashtextextended('postrider recover ' || slot, 0)), pg_drop_replication_slot(slot)
            from postrider.relay";
        site.env.execute(lock).await?;
        let program = site.observed(site.server.port());
        let mut relay = start_waiting(&program, "standby").await?;
        site.expect_few_logins(2).await?;
        site.env.execute("select pg_advisory_unlock_all()").await?;
        site.expect_active(&mut relay).await
    }

    async fn without_a_walsender() -> Result<()> {
        let site = Site::start(Source::Wal, 1).await?;
        let neighbour = TestEnv::on_server(&site.server, "neighbour").await?;
        let mut other = neighbour.start_relay().await?;
        let mut relay = start_waiting(&site.observed(site.server.port()), "postgres").await?;
        site.expect_few_logins(2).await?;
        other.expect_drain().await?;
        site.expect_active(&mut relay).await
    }

    async fn with_an_unsafe_polling_table() -> Result<()> {
        let site = Site::start(Source::Polling, 4).await?;
        let mut relay = RelayProcess::start(&site.observed(site.server.port()))?;
        relay.wait_ready(LIMIT).await?;
        site.env.execute("alter table postrider.captured enable row level security").await?;
        relay.wait_log("has row-level security", LIMIT).await?;
        site.expect_few_logins(2).await?;
        site.env.execute("alter table postrider.captured disable row level security").await?;
        site.expect_active(&mut relay).await
    }

    #[tokio::test]
    async fn other_long_waits_need_few_logins_too() -> Result<()> {
        tokio::try_join!(
            Box::pin(behind_a_recovery()),
            Box::pin(without_a_walsender()),
            Box::pin(with_an_unsafe_polling_table())
        )
        .map(drop)
    }

    #[tokio::test]
    async fn a_standby_notices_that_it_may_no_longer_log_in() -> Result<()> {
        let env = TestEnv::new("revoked login").await?;
        let _active = env.start_relay().await?;
        let mut standby = start_waiting(&env.program, "standby").await?;
        env.execute(&format!("revoke connect on database {} from public, postrider_relay", env.name()))
            .await?;
        // The standby exits instead if it has to replace its connection first.
        eventually("the standby to stop being ready", LIMIT, async || {
            let is_unready = standby.get("/readyz?standby=ok").await.is_ok_and(|page| page.status == 503);
            Ok((is_unready || !standby.is_running()?).then_some(()))
        })
        .await
    }

    #[tokio::test]
    async fn a_pair_shares_one_spare_connection_and_hands_over() -> Result<()> {
        with_both_sources(async |site, source| {
            let (active, broker) = site.start_active().await?;
            let kept = if source == Source::Wal { 3 } else { 4 };
            site.wait_count("pg_stat_activity where usename = 'postrider_relay' and backend_start < now() - interval '2 s'", kept).await?;
            // Whether the walsender counts against the limit depends on the server's minor version.
            for limit in kept..=kept + 1 {
                site.env.execute(&format!("alter role postrider_relay connection limit {limit}")).await?;
                if Sql::connect(&site.env.relay_url()).await.is_ok() {
                    break;
                }
            }
            let mut standby = start_waiting(&site.observed(site.server.port()), "standby").await?;
            standby.wait_log("raise the connection limit", LIMIT).await?;
            site.wait_count("pg_stat_activity where application_name = 'observed'", 0).await?;
            broker.refuse().await?;
            broker.cut().await?;
            active.wait_log("handing over", LIMIT).await?;
            site.expect_active(&mut standby).await
        })
        .await
    }

    #[tokio::test]
    async fn a_distant_standby_gets_the_handover() -> Result<()> {
        let site = Site::start(Source::Wal, 4).await?;
        let (active, broker) = site.start_active().await?;
        let delay = Delay::start(site.env.scope.addresses().rabbitmq_port, Duration::from_millis(350))?;
        let database = Delay::start(site.server.port(), Duration::from_millis(350))?;
        let program =
            site.observed(database.port()).set("rabbitmq.url", delay.through(&site.env.scope.amqp_url()));
        let mut standby = start_waiting(&program, "standby").await?;
        broker.refuse().await?;
        broker.cut().await?;
        active.wait_log("handing over", LIMIT).await?;
        site.expect_active(&mut standby).await?;
        assert_eq!(active.count_lines("handing over"), 1, "{}", active.log_text());
        Ok(())
    }

    /// A Unix socket has no TCP options, so the server shows them as it does on a platform that lacks them.
    #[tokio::test]
    async fn only_the_first_login_tries_a_setting_that_the_server_lacks() -> Result<()> {
        let mut site = Site::start(Source::Wal, 4).await?;
        site.env.execute(&format!("alter database {} set log_statement = 'all'", site.env.name())).await?;
        let url = site.server.socket(site.env.name());
        site.env.set("postgres.url", &url);
        site.env.expect_delivery().await?;
        let log = site.server.log();
        assert!(log.matches("set wal_sender_timeout").count() > 1, "the relay logs in several times");
        assert_eq!(log.matches("set tcp_user_timeout").count(), 1);
        Ok(())
    }

    #[tokio::test]
    async fn a_request_ends_when_the_broker_returns() -> Result<()> {
        const REQUESTS: &str = "pg_locks where classid = 1886548837";
        let site = Site::start(Source::Wal, 4).await?;
        let (mut active, broker) = site.start_active().await?;
        broker.refuse().await?;
        broker.cut().await?;
        site.wait_count(REQUESTS, 1).await?;
        broker.accept().await?;
        site.expect_active(&mut active).await?;
        site.wait_count(REQUESTS, 0).await
    }
}
