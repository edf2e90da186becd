//! With synchronous replication, an event is published or stored only after its transaction is visible.
//!
//! The cases run in sequence on one primary and one standby. Stalling the link between them makes commits wait.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::Consumer;
use testenv::link::delay::Delay;
use testenv::relay::Relay;
use testenv::{LIMIT, Link, Postgres, PostgresOptions, Protocol, Stop};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::cluster::Cluster;
use super::synchronous::{next_waiter, wait_detail};
use crate::support::{TestEnv, observe_for};

/// The standby is far enough away that an unoptimised relay could overtake it.
const ROUND_TRIP: Duration = Duration::from_millis(20);
const WAL_SENDER_TIMEOUT: Duration = Duration::from_secs(4);

/// The session in which the relay takes snapshots until a commit is visible. A check of the slot takes one too.
const SAMPLER: &str = "pg_stat_activity where usename = 'postrider_relay' and query like '%pg_snapshot_xip%'
    and query not like '%-- For a check%'";
/// The application's sessions that wait for the standby.
const WAITERS: &str = "pg_stat_activity where usename = 'postgres' and wait_event = 'SyncRep'";
const LOCALLY: &str = "set synchronous_commit = local";

/// Statements that insert the order `name` and its event, which has the same aggregate id.
fn order(name: &str) -> String {
    format!("insert into orders values ('{name}'); select postrider.emit('order', '{name}', 'placed', '1')")
}

/// A commit that runs in the background.
struct Commit(JoinSet<Result<()>>);

impl Commit {
    async fn result(mut self) -> Result<()> {
        self.0.join_next().await.context("find the commit's task")??
    }
}

struct Fixture {
    relay: Relay,
    consumer: Consumer,
    link: Link,
    _delay: Delay,
    cluster: Cluster,
}

impl Fixture {
    /// Starts the servers and the relay. Replication is still asynchronous.
    async fn start(options: PostgresOptions) -> Result<Self> {
        let mut primary = Postgres::start(PostgresOptions { fsync: false, ..options }).await?;
        primary.stop(Stop::Fast).await?;
        // After the first epoch, the ids in a snapshot differ from those in the stream.
        testenv::process::run(primary.program("pg_resetwal").arg("--epoch=3").arg(primary.data_folder()))?;
        primary.configure(&[("max_prepared_transactions", "1"), ("wal_retrieve_retry_interval", "100ms")])?;
        primary.start_again().await?;

        let mut env = TestEnv::on_server(&primary, "visibility").await?;
        env.set("http.stalled_after_ms", "300");
        env.set("limits.drain_timeout_ms", "2000");
        env.set("outbox.message_prefix", "outbox");
        let seconds = WAL_SENDER_TIMEOUT.as_secs();
        env.execute(&format!("alter role postrider_relay set wal_sender_timeout = '{seconds}s'")).await?;
        env.execute("create table orders (name text)").await?;

        let link = Link::start(primary.port(), Protocol::Opaque)?;
        let delay = Delay::start(link.port(), ROUND_TRIP)?;
        let upstream = delay.through(&link.through(&primary.admin_url("postgres")));
        let standby = primary.base_backup().await?;
        let mut cluster = Cluster { env, nodes: vec![primary, standby], primary: 0 };
        cluster.start_as_standby_of(1, upstream).await?;
        let (relay, consumer) = (cluster.start_relay().await?, Consumer::start(&cluster.env.queue).await?);
        Ok(Self { relay, consumer, link, _delay: delay, cluster })
    }

    /// Sets `synchronous_standby_names`, and waits until the server and the relay follow it.
    async fn require_standbys(&self, names: &str) -> Result<()> {
        self.cluster.set(0, "synchronous_standby_names", names)?;
        self.cluster
            .wait_until(0, &format!("select current_setting('synchronous_standby_names') = '{names}'"))
            .await?;
        // The checkpointer puts the setting into effect.
        self.cluster.execute("checkpoint").await?;
        let sessions = u8::from(!names.is_empty());
        self.cluster.wait_until(0, &format!("select count(*) = {sessions} from {SAMPLER}")).await
    }

    /// Cuts off the standby, and runs `statements` until their commit waits for it.
    async fn start_commit(&self, statements: &str) -> Result<Commit> {
        self.link.stall();
        let (sql, statements) = (self.cluster.sql(0).await?, statements.to_owned());
        let mut commit = Commit(JoinSet::new());
        commit.0.spawn(async move { Ok(sql.batch_execute(&statements).await?) });
        self.cluster.wait_until(0, &format!("select true from {WAITERS}")).await?;
        Ok(commit)
    }

    /// Like [`Self::start_commit`], and checks that the relay names the transaction and holds its event `name`.
    async fn hold(&self, name: &str, statements: &str) -> Result<Commit> {
        let commit = self.start_commit(statements).await?;
        let xid = format!(
            "select coalesce(backend_xid, (select transaction from pg_prepared_xacts))::text from {WAITERS}"
        );
        let xid: String = self.cluster.sql(0).await?.query_one(&xid, &[]).await?.get(0);
        wait_detail(&self.relay, &format!("transaction {xid} has waited for a synchronous standby")).await?;
        ensure!(!self.has_event(name), "{name} was published before its commit was complete");
        Ok(commit)
    }

    fn has_event(&self, name: &str) -> bool {
        self.consumer.deliveries().iter().any(|delivery| delivery.text("aggregate_id") == Some(name))
    }

    /// Returns as soon as the event has arrived.
    async fn wait_event(&self, name: &str) -> Result<()> {
        let arrival = async {
            while !self.has_event(name) {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(LIMIT, arrival).await.with_context(|| format!("wait for {name}: {}", self.relay.log_text()))
    }

    async fn count(&self, rows: &str) -> Result<i64> {
        let sql = self.cluster.sql(self.cluster.primary).await?;
        Ok(sql.query_one(&format!("select count(*) from {rows}"), &[]).await?.get(0))
    }

    async fn asynchronous_replication_needs_no_sampler(&self) -> Result<()> {
        self.cluster.execute(&order("asynchronous")).await?;
        self.wait_event("asynchronous").await?;
        assert_eq!(self.count(SAMPLER).await?, 0);
        Ok(())
    }

    async fn a_consumer_finds_each_order_while_an_older_transaction_is_open(&self) -> Result<()> {
        let (writer, unrelated) = (self.cluster.sql(0).await?, self.cluster.sql(0).await?);
        unrelated.batch_execute("begin; insert into orders values ('unrelated')").await?;
        for names in ["ANY 1 (*)", "*", "walreceiver"] {
            self.require_standbys(names).await?;
            for number in 0..10 {
                let name = format!("{names} {number}");
                let read = async {
                    self.wait_event(&name).await?;
                    self.cluster.env.text(&format!("select name from orders where name = '{name}'")).await
                };
                tokio::try_join!(read, async { Ok(writer.batch_execute(&order(&name)).await?) })?;
            }
        }
        Ok(())
    }

    async fn every_kind_of_commit_is_held(&self) -> Result<()> {
        self.cluster.execute(&format!("begin; {}; prepare transaction 'order'", order("prepared"))).await?;
        let message = "select pg_logical_emit_message(false, 'outbox', 'ignored');
            select pg_logical_emit_message(true, 'outbox', json_build_object('id', gen_random_uuid(),
              'aggregate_type', 'order', 'aggregate_id', 'message', 'event_type', 'placed', 'payload', 1)::text)";
        let undeliverable = r#"insert into postrider.outbox (aggregate_type, aggregate_id, event_type, headers)
            values ('order', 'undeliverable', 'placed', '{"CC": 1}')"#;
        for (name, statements) in [
            ("prepared", "commit prepared 'order'"),
            ("message", message),
            (
                "savepoint",
                &format!("begin; savepoint s; {undeliverable}; {}; release s; commit", order("savepoint")),
            ),
        ] {
            let commit = self.hold(name, statements).await?;
            // A quarantine row would be invisible too, but it would take up space.
            assert_eq!(
                self.cluster.env.text("select pg_relation_size('postrider.quarantine')::text").await?,
                "0"
            );
            self.link.resume();
            self.wait_event(name).await?;
            commit.result().await?;
        }
        self.cluster.wait_until(0, "select true from postrider.quarantine").await
    }

    /// PostgreSQL 14 streams the relay's write and the unrelated commit as empty transactions.
    async fn waiting_commits_without_events_delay_nothing(&self) -> Result<()> {
        let commit = self.start_commit("insert into orders values ('no event')").await?;
        self.cluster.execute(&format!("{LOCALLY}; {}", order("first local"))).await?;
        let writer = next_waiter(&self.cluster, &self.relay).await?;
        self.cluster.execute(&format!("{LOCALLY}; {}", order("second local"))).await?;
        self.wait_event("second local").await?;
        assert_eq!(self.count(&format!("{SAMPLER} and pid <> {writer}")).await?, 1);
        self.link.resume();
        commit.result().await
    }

    async fn a_lost_connection_releases_nothing_and_a_cancellation_does(&self) -> Result<()> {
        let commit = self.hold("cancelled", &order("cancelled")).await?;
        let limit =
            |connections| format!("{LOCALLY}; alter role postrider_relay connection limit {connections}");
        self.cluster.execute(&limit(0)).await?;
        self.cluster.execute(&format!("select pg_terminate_backend(pid) from {SAMPLER}")).await?;
        wait_detail(&self.relay, "too many connections").await?;
        self.cluster.execute(&limit(-1)).await?;
        wait_detail(&self.relay, "has waited for a synchronous standby").await?;
        ensure!(!self.has_event("cancelled"));
        self.cluster.execute(&format!("select pg_cancel_backend(pid) from {WAITERS}")).await?;
        self.wait_event("cancelled").await?;
        self.link.resume();
        commit.result().await
    }

    async fn turning_synchronous_replication_off_ends_the_wait(&self) -> Result<()> {
        let commit = self.hold("turned off", &order("turned off")).await?;
        self.require_standbys("").await?;
        self.wait_event("turned off").await?;
        commit.result().await?;
        self.link.resume();
        self.require_standbys("walreceiver").await
    }

    async fn a_clean_stop_leaves_the_event_to_the_next_relay(&mut self) -> Result<()> {
        let commit = self.hold("stopped", &order("stopped")).await?;
        ensure!(self.relay.terminate(LIMIT).await?.success(), "{}", self.relay.log_text());
        ensure!(!self.has_event("stopped"));
        self.link.resume();
        commit.result().await?;
        self.relay = self.cluster.start_relay().await?;
        self.wait_event("stopped").await
    }

    async fn a_long_wait_keeps_the_session_in_bounded_memory_and_allows_a_shutdown(&mut self) -> Result<()> {
        let commit = self.hold("restarted", &order("restarted")).await?;
        let slot = "select active_pid::text from pg_replication_slots where slot_type = 'logical'";
        let (walsender, memory) = (self.cluster.env.text(slot).await?, self.relay.usage()?.rss_bytes);
        let backlog =
            "select pg_logical_emit_message(true, 'other', repeat('x', 10000)) from generate_series(1, 4000)";
        self.cluster.execute(&format!("{LOCALLY}; {backlog}; {}", order("behind"))).await?;
        observe_for(WAL_SENDER_TIMEOUT + Duration::from_secs(1)).await;
        assert_eq!(self.cluster.env.text(slot).await?, walsender);
        let growth = self.relay.usage()?.rss_bytes.saturating_sub(memory);
        ensure!(growth < 20_000_000, "the relay has grown by {growth} bytes behind a backlog of 40 MB");
        ensure!(!self.has_event("restarted") && !self.has_event("behind"));

        // A connected standby that does not answer would delay the shutdown itself.
        self.link.refuse().await?;
        self.link.cut().await?;
        self.cluster.nodes[0].restart(Stop::Fast).await?;
        ensure!(commit.result().await.is_err());
        self.link.resume();
        self.link.accept().await?;
        self.wait_event("restarted").await?;
        self.wait_event("behind").await?;
        self.cluster.deliver(&self.relay).await.map(drop)
    }

    async fn a_commit_that_a_promotion_loses_is_never_published(&mut self) -> Result<()> {
        let commit = self.hold("lost", &order("lost")).await?;
        self.cluster.promote(1).await?;
        self.cluster.nodes[0].stop(Stop::Immediate).await?;
        ensure!(commit.result().await.is_err());
        self.cluster.execute(&order("promoted")).await?;
        self.wait_event("promoted").await?;
        assert_eq!((self.count("orders where name = 'lost'").await?, self.has_event("lost")), (0, false));
        Ok(())
    }
}

async fn run_cases(options: PostgresOptions) -> Result<()> {
    let mut fixture = Fixture::start(options).await?;
    fixture.asynchronous_replication_needs_no_sampler().await?;
    fixture.a_consumer_finds_each_order_while_an_older_transaction_is_open().await?;
    fixture.every_kind_of_commit_is_held().await?;
    fixture.waiting_commits_without_events_delay_nothing().await?;
    fixture.a_lost_connection_releases_nothing_and_a_cancellation_does().await?;
    fixture.turning_synchronous_replication_off_ends_the_wait().await?;
    fixture.a_clean_stop_leaves_the_event_to_the_next_relay().await?;
    fixture.a_long_wait_keeps_the_session_in_bounded_memory_and_allows_a_shutdown().await?;
    fixture.a_commit_that_a_promotion_loses_is_never_published().await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_wait_until_their_commit_is_visible() -> Result<()> {
    run_cases(PostgresOptions::default()).await
}

mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn events_also_wait_on_postgres_14() -> Result<()> {
        run_cases(PostgresOptions::version(14)?).await
    }
}
