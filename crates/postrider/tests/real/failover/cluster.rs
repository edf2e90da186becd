//! A primary with physical standbys, and the operations that a cluster manager performs on them.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::{Delivery, drain};
use testenv::oracle::{Fault, Slot, Truth, Verdict, judge};
use testenv::relay::{Program, Relay};
use testenv::writer::Backlog;
use testenv::{LIMIT, Postgres, PostgresOptions, Scope, Source, Sql, Stop, eventually};
use tokio_postgres::types::PgLsn;

use crate::support::{BINARY, TestEnv, with_shared_broker};

/// The WAL file in which the slot is created. Test clusters start in the second one, after `pg_resetwal`.
pub(super) const FIRST_SEGMENT: &str = "pg_wal/000000010000000000000002";

/// Nodes are numbered in the order of `postgres.url`. Node 0 starts as the primary.
pub(super) struct Cluster {
    pub(super) env: TestEnv,
    pub(super) nodes: Vec<Postgres>,
    pub(super) primary: usize,
}

impl Cluster {
    /// Starts a primary and initialises the outbox.
    pub(super) async fn single(test: &str, options: PostgresOptions) -> Result<Self> {
        Self::single_for(Source::selected(), test, options).await
    }

    async fn single_for(source: Source, test: &str, options: PostgresOptions) -> Result<Self> {
        // Autovacuum would commit transactions at unpredictable times.
        let settings = [("autovacuum", "off"), ("hot_standby_feedback", "on"), ("wal_keep_size", "64MB")];
        let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let server = Postgres::start(PostgresOptions { fsync: false, settings, ..options }).await?;
        let scope = Scope::create(with_shared_broker(&server).await?, test).await?;
        let env = TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await?;
        Ok(Self { env, nodes: vec![server], primary: 0 })
    }

    /// Starts a primary and one standby, which has no copy of the relay's slot yet.
    pub(super) async fn with_standby(test: &str, options: PostgresOptions) -> Result<Self> {
        Self::with_standby_for(Source::selected(), test, options).await
    }

    /// Like [`Self::with_standby`], for a specific source.
    pub(super) async fn with_standby_for(
        source: Source,
        test: &str,
        options: PostgresOptions,
    ) -> Result<Self> {
        let mut cluster = Self::single_for(source, test, options).await?;
        cluster.nodes.push(cluster.nodes[0].base_backup().await?);
        // The backup starts in a later segment than the slot, whose copy will need this one.
        let segment = fs::read(cluster.nodes[0].data_folder().join(FIRST_SEGMENT))?;
        fs::write(cluster.nodes[1].write(&format!("data/{FIRST_SEGMENT}"), "")?, segment)?;
        cluster.start_as_standby(1).await?;
        Ok(cluster)
    }

    /// Starts a stopped node as a standby that uses the physical slot `node<number>`.
    pub(super) async fn start_as_standby(&mut self, node: usize) -> Result<()> {
        self.start_as_standby_of(node, self.nodes[self.primary].admin_url("postgres")).await
    }

    /// Like [`Self::start_as_standby`], but reaches the primary at the URL `upstream`.
    pub(super) async fn start_as_standby_of(&mut self, node: usize, upstream: String) -> Result<()> {
        self.execute(&format!("select pg_create_physical_replication_slot('node{node}', true)")).await?;
        let standby = &mut self.nodes[node];
        standby.configure(&[("primary_conninfo", upstream), ("primary_slot_name", format!("node{node}"))])?;
        standby.write("data/standby.signal", "")?;
        standby.start_again().await?;
        self.wait_until(
            self.primary,
            &format!("select active from pg_replication_slots where slot_name = 'node{node}'"),
        )
        .await
    }

    /// Copies the slot's state file to a standby and restarts it, as Patroni does.
    pub(super) async fn copy_slot(&mut self, node: usize) -> Result<()> {
        let file = format!("pg_replslot/{}/state", self.env.name());
        let state = fs::read(self.nodes[self.primary].data_folder().join(&file))?;
        self.wait_replayed(node).await?;
        let standby = &mut self.nodes[node];
        standby.stop(Stop::Fast).await?;
        let (owner, file) = (fs::metadata(standby.data_folder())?, standby.data_folder().join(file));
        let folder = file.parent().context("the slot has a directory")?;
        fs::create_dir(folder)?;
        fs::write(&file, state)?;
        for path in [folder, &file] {
            chown(path, Some(owner.uid()), Some(owner.gid()))?;
        }
        standby.start_again().await
    }

    /// Lets a standby synchronize the slot itself, and waits until its copy is permanent. For that, the slot must advance past the
    /// standby's oldest snapshot.
    pub(super) async fn synchronize_slot(&self, node: usize, relay: &Relay) -> Result<()> {
        self.set(node, "sync_replication_slots", "on")?;
        eventually("the slot to be synchronized", LIMIT, async || {
            self.execute("select pg_log_standby_snapshot()").await?;
            self.deliver(relay).await?;
            let synced = "select from pg_replication_slots where synced and not temporary";
            Ok(self.sql(node).await?.query_opt(synced, &[]).await?.map(drop))
        })
        .await
    }

    /// Advances a standby's copy of the slot, as Patroni does periodically.
    pub(super) async fn advance_copy(&self, node: usize, to: PgLsn) -> Result<()> {
        self.wait_replayed(node).await?;
        let advance = format!("select pg_replication_slot_advance('{}', '{to}')", self.env.name());
        Ok(self.sql(node).await?.batch_execute(&advance).await?)
    }

    /// Stops the primary and promotes `node`, which has all events.
    pub(super) async fn fail_over(&mut self, node: usize, mode: Stop) -> Result<()> {
        self.wait_replayed(node).await?;
        self.nodes[self.primary].stop(mode).await?;
        self.promote(node).await
    }

    /// Promotes `node` without stopping the primary.
    pub(super) async fn promote(&mut self, node: usize) -> Result<()> {
        self.primary = node;
        self.execute("select pg_promote()").await
    }

    pub(super) async fn wait_replayed(&self, node: usize) -> Result<()> {
        self.wait_until(node, &format!("select pg_last_wal_replay_lsn() >= '{}'", self.wal_end().await?))
            .await
    }

    /// Waits until `query` returns true on `node`.
    pub(super) async fn wait_until(&self, node: usize, query: &str) -> Result<()> {
        let sql = self.sql(node).await?;
        eventually(query, LIMIT, async || {
            let row = sql.query_opt(query, &[]).await?;
            Ok((row.and_then(|row| row.get(0)) == Some(true)).then_some(()))
        })
        .await
    }

    pub(super) async fn sql(&self, node: usize) -> Result<Sql> {
        self.nodes[node].connect(self.env.name()).await
    }

    pub(super) async fn execute(&self, statements: &str) -> Result<()> {
        Ok(self.sql(self.primary).await?.batch_execute(statements).await?)
    }

    /// Changes a setting of a running node.
    pub(super) fn set(&self, node: usize, name: &str, value: &str) -> Result<()> {
        self.nodes[node].configure(&[(name, value)])?;
        self.nodes[node].reload()
    }

    pub(super) async fn wal_end(&self) -> Result<PgLsn> {
        Ok(self.sql(self.primary).await?.query_one("select pg_current_wal_flush_lsn()", &[]).await?.get(0))
    }

    /// Commits 40 events of five aggregates on the primary.
    pub(super) async fn write(&self) -> Result<()> {
        let backlog = Backlog { transactions: 20, events: 2, orders: 5, ..Backlog::default() };
        backlog.write(&self.nodes[self.primary].admin_url(self.env.name())).await
    }

    /// Commits more events and waits until the relay has acknowledged them. Returns the slot's position.
    pub(super) async fn deliver(&self, relay: &Relay) -> Result<PgLsn> {
        self.write().await?;
        let (end, name) = (self.wal_end().await?, self.env.name());
        // `watermark` is null once a relay has opened the slot.
        let acknowledged = format!(
            "select confirmed_flush_lsn >= '{end}' and watermark is null and gap_from is null
             from pg_replication_slots join postrider.relay on slot = slot_name"
        );
        self.wait_until(self.primary, &acknowledged).await.with_context(|| relay.log_text())?;
        let slot = Slot::read(&*self.sql(self.primary).await?, name).await?;
        Ok(slot.context("the slot exists")?.confirmed_flush_lsn)
    }

    /// The binary with the relay's role and every node in `postgres.url`.
    pub(super) fn program(&self) -> Program {
        self.env.program.clone().set("postgres.url", self.with_all_hosts(&self.env.relay_url()))
    }

    /// The same with the superuser.
    pub(super) fn admin(&self) -> Program {
        self.env.admin.clone().set("postgres.url", self.with_all_hosts(&self.env.scope.admin_url()))
    }

    fn with_all_hosts(&self, url: &str) -> String {
        let hosts: Vec<_> = self.nodes.iter().map(|node| format!("127.0.0.1:{}", node.port())).collect();
        url.replace(&hosts[0], &hosts.join(","))
    }

    pub(super) async fn start_relay(&self) -> Result<Relay> {
        let mut relay = self.program().run()?;
        relay.wait_ready(LIMIT).await?;
        Ok(relay)
    }

    /// Kills the only relay and waits for its sessions to end, because a statement that it has sent may still commit.
    pub(super) async fn kill_relay(&self, relay: &mut Relay) -> Result<()> {
        relay.kill().await?;
        let no_sessions = "select count(*) = 0 from pg_stat_activity where usename = 'postrider_relay'";
        self.wait_until(self.primary, no_sessions).await
    }

    /// Checks that `doctor` reports the finding `number` with `text` in it.
    pub(super) async fn expect_finding(&self, number: &str, text: &str) -> Result<()> {
        let output = self.program().output(&["doctor", "--json"]).await?;
        let findings: Vec<serde_json::Value> = serde_json::from_str(&output.stdout)?;
        let found =
            findings.iter().any(|finding| finding["number"] == number && finding.to_string().contains(text));
        ensure!(found, "doctor does not report {number} with {text:?}: {output}");
        Ok(())
    }

    pub(super) async fn has_gap(&self) -> Result<bool> {
        let output = self.admin().expect(&["recover", "--dry-run"]).await?;
        Ok(!output.contains("nothing to recover"))
    }

    /// Checks with the oracle that every event arrived in order, with duplicates only from `resent_from` on, and that
    /// no gap is recorded.
    pub(super) async fn verify(&self, resent_from: PgLsn) -> Result<Verdict> {
        self.judge(&self.truth().await?, &drain(&self.env.queue).await?, resent_from).await
    }

    /// Like [`Self::verify`] after a recovery, which resends events under new positions.
    pub(super) async fn verify_recovered(&self) -> Result<Verdict> {
        let deliveries = drain(&self.env.queue).await?;
        self.judge(&self.truth().await?.recovered(), &deliveries, 0.into()).await
    }

    async fn truth(&self) -> Result<Truth> {
        Truth::of_ledger(&*self.sql(self.primary).await?).await
    }

    async fn judge(&self, truth: &Truth, deliveries: &[Delivery], resent_from: PgLsn) -> Result<Verdict> {
        let verdict = judge(truth, deliveries, &[Fault { arrived: 0, persisted: resent_from }]);
        verdict.expect_clean()?;
        ensure!(!self.has_gap().await?, "a gap is recorded");
        Ok(verdict)
    }
}
