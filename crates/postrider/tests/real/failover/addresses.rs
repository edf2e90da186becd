//! The relay follows a promotion although the former primary keeps its connections or does not answer.

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use testenv::relay::Program;
use testenv::{LIMIT, Link, PostgresOptions, Protocol, Source, eventually};

use super::cluster::Cluster;
use crate::support::RelayProcess;

/// What the server logs for a login of the relay, even if the role may not log in.
const LOGIN: &str = "authorized: user=postrider_relay";

/// A primary, a standby, and an address that leads to the primary.
struct Site {
    cluster: Cluster,
    address: Link,
}

impl Site {
    async fn start(source: Source) -> Result<Self> {
        let mut cluster =
            Cluster::with_standby_for(source, "address", PostgresOptions::for_source(source)).await?;
        if source == Source::Wal {
            cluster.copy_slot(1).await?;
        }
        let address = Link::start(cluster.nodes[0].port(), Protocol::Postgres)?;
        Ok(Self { cluster, address })
    }

    /// The relay with these ports as its hosts. A login never times out during a test.
    fn program(&self, ports: &[u16]) -> Program {
        let host = |port: &u16| format!("127.0.0.1:{port}");
        let hosts: Vec<_> = ports.iter().map(host).collect();
        let url =
            self.cluster.env.relay_url().replace(&host(&self.cluster.nodes[0].port()), &hosts.join(","));
        self.cluster.env.program.clone().set("postgres.url", url + "?connect_timeout=3600")
    }

    async fn start_active(&self) -> Result<RelayProcess> {
        let mut relay = RelayProcess::start(&self.program(&[self.address.port()]))?;
        relay.wait_ready(LIMIT).await?;
        self.expect_delivery(&relay).await?;
        Ok(relay)
    }

    /// Waits until the relay has opened the connections that it keeps, so that its session needs no further login.
    async fn wait_settled(&self) -> Result<()> {
        let has_settled = "select count(*) >= (select case source when 'wal' then 3 else 4 end from postrider.relay)
            from pg_stat_activity where usename = 'postrider_relay' and backend_start < now() - interval '2 s'";
        self.cluster.wait_until(self.cluster.primary, has_settled).await
    }

    /// Promotes the standby, and leaves the former primary running.
    async fn promote(&mut self) -> Result<()> {
        self.cluster.wait_replayed(1).await?;
        self.cluster.promote(1).await
    }

    /// Leads new connections to the second node.
    fn move_address(&self) {
        self.address.redirect(self.cluster.nodes[1].port());
    }

    /// Checks that an event of the current primary arrives.
    async fn expect_delivery(&self, relay: &RelayProcess) -> Result<()> {
        let insert = "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
            values ('order', '1', 'placed', '{}') returning id::text";
        let row = self.cluster.sql(self.cluster.primary).await?.query_one(insert, &[]).await?;
        self.cluster.env.wait_message(row.get(0)).await.with_context(|| relay.log_text()).map(drop)
    }

    /// Waits until the relay has tried two logins on `node`.
    async fn wait_logins(&self, node: usize) -> Result<()> {
        let logins = || self.cluster.nodes[node].log().matches(LOGIN).count();
        self.cluster.set(node, "log_connections", "on")?;
        eventually("two logins of the relay", LIMIT, async || Ok((logins() >= 2).then_some(()))).await
    }
}

async fn with_both_sources(test: impl AsyncFn(Site) -> Result<()>) -> Result<()> {
    let test = &test;
    let run = |source| Box::pin(async move { test(Site::start(source).await?).await.context(source) });
    try_join_all([run(Source::Wal), run(Source::Polling)]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_relay_follows_its_address_and_never_returns() -> Result<()> {
    with_both_sources(async |mut site| {
        let relay = site.start_active().await?;
        site.wait_settled().await?;
        site.promote().await?;
        site.move_address();
        site.expect_delivery(&relay).await?;

        site.address.redirect(site.cluster.nodes[0].port());
        site.address.cut().await?;
        relay.wait_log("is a former primary on timeline 1", LIMIT).await.map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_primary_does_not_delay_finding_its_successor() -> Result<()> {
    with_both_sources(async |mut site| {
        site.address.stall();
        let relay = RelayProcess::start(&site.program(&[site.address.port(), site.cluster.nodes[1].port()]))?;
        site.wait_logins(1).await?;
        site.promote().await?;
        site.expect_delivery(&relay).await
    })
    .await
}

mod extended {
    use testenv::{Pooler, Postgres, Stop};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn both_relays_of_a_pair_follow_their_address() -> Result<()> {
        with_both_sources(async |mut site| {
            let first = site.start_active().await?;
            site.wait_settled().await?;
            let mut second = RelayProcess::start(&site.program(&[site.address.port()]))?;
            second.wait_reason("standby", LIMIT).await?;
            site.promote().await?;
            site.move_address();
            site.expect_delivery(&second).await?;
            let no_sessions = "select count(*) = 0 from pg_stat_activity where usename = 'postrider_relay'";
            site.cluster.wait_until(0, no_sessions).await?;
            eventually("one active relay and one standby", LIMIT, async || {
                let pages = [first.get("/readyz").await?, second.get("/readyz").await?];
                let has_active = pages.iter().any(|page| page.status == 200);
                let has_standby = pages.iter().any(|page| page.body.contains("\"standby\""));
                Ok((has_active && has_standby).then_some(()))
            })
            .await
        })
        .await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_that_has_followed_a_stray_copy_is_not_ready() -> Result<()> {
        with_both_sources(async |mut site| {
            let mut relay = site.start_active().await?;
            site.wait_settled().await?;
            site.promote().await?;
            site.move_address();
            site.expect_delivery(&relay).await?;
            site.wait_settled().await?;

            // An address that leads to the session's server now and then does not affect readiness.
            let original = site.cluster.nodes[0].port();
            site.address.redirect(original);
            relay.wait_log("has led to another primary", LIMIT).await?;
            site.move_address();
            site.wait_logins(1).await?;
            ensure!(relay.get("/readyz").await?.status == 200, "{}", relay.log_text());

            site.address.redirect(original);
            relay.wait_reason("postgres", LIMIT).await?;
            let detail = relay.status().await?["detail"].to_string();
            ensure!(detail.contains("keeps leading") && detail.contains("restart the relay"), "{detail}");
            site.move_address();
            relay.wait_ready(LIMIT).await
        })
        .await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_refused_login_a_standby_and_another_cluster_end_no_session() -> Result<()> {
        with_both_sources(async |site| {
            let relay = site.start_active().await?;
            site.wait_settled().await?;
            site.cluster.execute("alter role postrider_relay nologin").await?;
            site.wait_logins(0).await?;
            site.cluster.execute("alter role postrider_relay login").await?;
            site.move_address();
            site.wait_logins(1).await?;

            let stranger = promoted_stranger(site.cluster.env.name()).await?;
            site.address.redirect(stranger.port());
            relay.wait_log("has led to another primary", LIMIT).await?;
            site.expect_delivery(&relay).await?;
            let sessions =
                relay.count_lines("slot streams from") + relay.count_lines("has the lease and polls");
            ensure!(sessions == 1, "{}", relay.log_text());
            Ok(())
        })
        .await
    }

    /// A primary of another cluster, on timeline 2, that accepts the relay's login.
    async fn promoted_stranger(database: &str) -> Result<Postgres> {
        let mut server =
            Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::default() }).await?;
        server.create_database(database).await?;
        server.write("data/standby.signal", "")?;
        server.restart(Stop::Fast).await?;
        let sql = server.connect(database).await?;
        sql.batch_execute("select pg_promote()").await?;
        sql.batch_execute("create role postrider_relay login password 'relay-secret'").await?;
        Ok(server)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_polling_relay_follows_its_address_to_another_pooler() -> Result<()> {
        let mut site = Site::start(Source::Polling).await?;
        let pooler = |node: &Postgres| Pooler::start(node.port(), "postrider_relay", "relay-secret", "");
        let poolers = try_join_all(site.cluster.nodes.iter().map(pooler)).await?;
        site.address.redirect(poolers[0].port());
        let relay = site.start_active().await?;
        site.promote().await?;
        site.address.redirect(poolers[1].port());
        site.expect_delivery(&relay).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_polling_relay_that_may_not_read_the_timeline_stops_asking() -> Result<()> {
        let site = Site::start(Source::Polling).await?;
        site.cluster.execute("revoke execute on function pg_current_wal_lsn from public").await?;
        site.cluster.set(0, "log_connections", "on")?;
        let _relay = site.start_active().await?;
        let log = site.cluster.nodes[0].log();
        let (refusals, logins) =
            (log.matches("denied for function pg_current_wal_lsn").count(), log.matches(LOGIN).count());
        ensure!((1..logins).contains(&refusals), "{refusals} refusals in {logins} logins");
        Ok(())
    }
}
