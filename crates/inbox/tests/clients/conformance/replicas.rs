//! Identical replicas share the partitions of a queue.
//!
//! Replicas join, stop and are killed under steady traffic, while some calls of the handler fail. Every message must
//! have one effect, in the order of its aggregate, and a replica's connections must not grow with the partitions.
//! RabbitMQ 4 must spread the deliveries. RabbitMQ 3 only fails over, which a replica must log once.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use testenv::{
    Addresses, Cluster, Direction, LIMIT, Link, Pair, Postgres, PostgresOptions, Protocol, RabbitMqOptions,
    eventually,
};
use tokio::time::sleep;

use super::side_by_side;
use crate::env::TestEnv;
use crate::loops::{Consumer, Loop, Subject};
use crate::modes::{Mode, Variant};
use crate::traffic::Traffic;

const PARTITIONS: u16 = 8;
const WORKERS: usize = 2;
const NO_BALANCE: &str = "RabbitMQ 3 does not balance partitions";

/// Every twelfth call fails. The calls are slow enough for a kill or a handover to meet one.
const UNRELIABLE_HANDLER: &str =
    "alter table handled add slow text default pg_sleep(0.08)::text, add check (position % 12 <> 0)";

pub(super) async fn replicas_share_the_partitions_and_keep_the_order(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let url = env.scope.amqp_url();
    let mut service = Service::start(subject, env, &url).await?;
    service.add().await?;
    service.replace_replicas().await?;
    service.finish().await
}

/// A deployment replaces a replica of the latest release with one of today's, and is then rolled back.
pub(super) async fn check_deployment(released: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let url = env.scope.amqp_url();
    let mut service = Service::start(released, env, &url).await?;
    for variant in [Variant::Plain, released.mode.variant] {
        service.subject.mode.variant = variant;
        service.add().await?;
        service.oldest()?.stop().await?;
        service.wait_progress().await?;
    }
    service.finish().await
}

/// The system's broker is RabbitMQ 3 on Debian 12 and Ubuntu 24.04.
#[tokio::test]
async fn the_broker_of_the_system_fails_over() -> Result<()> {
    let servers = Pair::for_sharing().await?;
    side_by_side("failover", async |subject| {
        let env = TestEnv::on_servers(&servers, &[]).await?;
        let mut service = Service::start(subject, env, &servers.rabbitmq.guest_url()).await?;
        service.add().await?;
        drop(service.oldest()?);
        service.wait_progress().await?;
        service.finish().await
    })
    .await
}

/// The lost node leads every partition, and has the connection of one of the two replicas.
#[tokio::test]
async fn a_cluster_loses_a_node() -> Result<()> {
    let postgres = Postgres::start(PostgresOptions::for_sharing()).await?;
    let mut cluster = Cluster::with_nodes(3, RabbitMqOptions::current()?).await?;
    let balancer = Link::start(cluster.nodes()[2].port(), Protocol::Amqp)?;
    let survivor = cluster.node();
    let servers = Addresses {
        postgres_port: postgres.port(),
        rabbitmq_port: balancer.port(),
        ctl: survivor.ctl().clone(),
    };
    let mut services = try_join_all(Loop::selected()?.into_iter().map(async |kind| {
        let env = TestEnv::at(servers.clone(), &[]).await?;
        Service::start(Subject::new(kind, "cluster")?, env, &survivor.guest_url()).await
    }))
    .await?;
    balancer.redirect(cluster.nodes()[1].port());
    try_join_all(services.iter_mut().map(Service::add)).await?;

    cluster.nodes_mut()[2].sigkill().await?;
    try_join_all(services.into_iter().map(async |mut service| {
        let subject = service.subject;
        let rest = async {
            service.wait_progress().await?;
            service.replace_replicas().await?;
            service.finish().await
        };
        Box::pin(rest).await.with_context(|| format!("{subject:?}"))
    }))
    .await
    .map(drop)
}

/// The replicas of one consumer, from the oldest to the newest, and their traffic.
struct Service {
    replicas: VecDeque<Consumer>,
    subject: Subject,
    env: TestEnv,
    traffic: Traffic,
    broker_balances: bool,
}

impl Service {
    /// Starts one replica, and publishes to the broker at `url`.
    async fn start(subject: Subject, env: TestEnv, url: &str) -> Result<Self> {
        let subject = Subject { mode: Mode { workers: WORKERS, prefetch: 32, ..subject.mode }, ..subject };
        env.execute(UNRELIABLE_HANDLER).await?;
        env.queue.delete().await?;
        let version = env.scope.ctl().eval("rabbit_misc:version().").await?;
        let broker_balances = !version.trim().starts_with("\"3.");
        let traffic = Traffic::connect(url, env.declare_partitions(PARTITIONS).await?).await?;
        let mut service = Self { replicas: VecDeque::new(), subject, env, traffic, broker_balances };
        service.launch().await?;
        service.traffic.flow(u32::from(PARTITIONS) + 4, 10.0).await?;
        Ok(service)
    }

    async fn launch(&mut self) -> Result<()> {
        let replica = self.subject.start_with(&self.env, |it| it.partitions = PARTITIONS).await?;
        replica.wait_status("ready").await?;
        self.replicas.push_back(replica);
        Ok(())
    }

    async fn add(&mut self) -> Result<()> {
        self.launch().await?;
        if self.broker_balances {
            self.wait_spread().await?;
        }
        self.wait_progress().await?;
        for replica in &self.replicas {
            // Deliveries and retries have their own workers. A subscription and a short call can add a session each.
            let sessions = replica.database.connections().await?;
            ensure!(sessions <= 2 * WORKERS + 2, "a replica has {sessions} database sessions");
            let connections = replica.broker.connections().await?;
            ensure!(connections <= 1, "a replica has {connections} broker connections");
        }
        Ok(())
    }

    fn oldest(&mut self) -> Result<Consumer> {
        self.replicas.pop_front().context("there is a replica")
    }

    /// Kills one of two replicas, adds two, stops one and kills another.
    async fn replace_replicas(&mut self) -> Result<()> {
        drop(self.oldest()?);
        self.add().await?;
        self.add().await?;
        self.oldest()?.stop().await?;
        self.wait_progress().await?;
        drop(self.oldest()?);
        self.wait_progress().await
    }

    async fn wait_progress(&self) -> Result<()> {
        let handled = self.env.number("select count(*) from handled").await?;
        self.env.wait_handled(handled as usize + 16).await
    }

    /// Waits until two replicas get deliveries in the same second. Priorities are random, so a third may get none.
    async fn wait_spread(&self) -> Result<()> {
        eventually("deliveries to several replicas", LIMIT, async || {
            let watch = |replica: &Consumer| {
                let is_served = Arc::new(AtomicBool::new(false));
                let flag = Arc::clone(&is_served);
                // The predicate only looks for `basic.deliver`, and never cuts.
                let armed = replica.broker.cut_inside_frame(Direction::ToClient, move |frame| {
                    flag.fetch_or(frame.is_method(60, 60), Relaxed);
                    false
                });
                (is_served, armed)
            };
            let watched: Vec<_> = self.replicas.iter().map(watch).collect();
            sleep(Duration::from_secs(1)).await;
            Ok((watched.iter().filter(|(is_served, _)| is_served.load(Relaxed)).count() >= 2).then_some(()))
        })
        .await
    }

    /// Makes the last replica subscribe again, and checks its log and all effects.
    async fn finish(mut self) -> Result<()> {
        let last = self.oldest()?;
        last.broker.cut().await?;
        self.wait_progress().await?;
        self.traffic.drain(&self.env).await?;
        let warnings = last.count_logged(NO_BALANCE);
        ensure!(warnings == usize::from(!self.broker_balances), "{NO_BALANCE:?} was logged {warnings} times");
        last.stop().await
    }
}
