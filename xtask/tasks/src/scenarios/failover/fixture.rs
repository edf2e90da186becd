//! The failover scenario's clusters, relays, writer and consumer.

use std::collections::HashMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::{Consumer, Delivery, Queue, QueueKind};
use testenv::install::versions::{self, CURRENT_POSTGRES, CURRENT_RABBITMQ};
use testenv::oracle::Truth;
use testenv::relay::{Program, Relay};
use testenv::writer::{Load, Writer, create_shop};
use testenv::{Addresses, Cluster, LIMIT, RabbitMqOptions, Scope, TestEnv, Versions, eventually};

use super::balancer::Balancer;
use super::patroni::Patroni;

pub(super) struct Fixture {
    pub(super) writer: Writer,
    /// A superuser URL that connects to whichever server is the primary.
    pub(super) admin_url: String,
    program: Program,
    relays: Vec<Relay>,
    killed_relays: Vec<Relay>,
    queue: Queue,
    consumer: Option<Consumer>,
    /// The deliveries of consumers that have been stopped.
    deliveries: Vec<Delivery>,
    /// In synchronous mode, the events whose commit has succeeded.
    promised: Option<Vec<String>>,
    balancer: Balancer,
    brokers: Cluster,
    pub(super) patroni: Patroni,
}

impl Fixture {
    /// Starts the servers and the writer. The versions are the current ones unless `--servers` names others.
    pub(super) async fn start(binary: &Path, rate: u32, is_synchronous: bool) -> Result<Self> {
        let selected = Versions::selected()?;
        let postgres = selected.postgres.unwrap_or(CURRENT_POSTGRES);
        let rabbitmq = selected.rabbitmq.as_deref().unwrap_or(CURRENT_RABBITMQ);
        println!("starting Patroni with PostgreSQL {postgres}, and RabbitMQ {rabbitmq}");
        let patroni = Patroni::start(&versions::postgres(postgres)?, is_synchronous).await?;
        let options =
            RabbitMqOptions { bin: Some(versions::rabbitmq(rabbitmq)?), ..RabbitMqOptions::default() };
        let brokers = Cluster::with_nodes(3, options).await?;
        let balancer = Balancer::start(brokers.nodes().iter().map(testenv::RabbitMq::port).collect()).await?;

        let postgres_port = patroni.primary_port().await?;
        let addresses =
            Addresses { postgres_port, rabbitmq_port: balancer.port, ctl: brokers.node().ctl().clone() };
        let scope = Scope::create(addresses, "failover").await?;
        let queue = Queue::bound(&scope.amqp_url(), scope.name(), QueueKind::Quorum, scope.name()).await?;
        let env = TestEnv::without_objects(scope, binary, queue);
        // Patroni does not copy slots that use PostgreSQL's own failover option.
        env.admin.expect(&["init", "--no-failover"]).await?;
        env.grant().await?;
        create_shop(&*env.sql().await?).await?;
        patroni.add_permanent_slot(env.name(), env.name()).await?;

        let on_all_hosts = |url: String| {
            url.replace(&format!("127.0.0.1:{postgres_port}"), &patroni.hosts())
                + "?target_session_attrs=read-write"
        };
        let (admin_url, relay_url) = (on_all_hosts(env.scope.admin_url()), on_all_hosts(env.relay_url()));
        let load = Load { transactions_per_second: Some(rate.into()), orders: 50, ..Load::default() };
        Ok(Self {
            writer: Writer::start(&admin_url, &load),
            admin_url,
            program: env.program.set("postgres.url", relay_url).set("recover.failover", "false"),
            relays: Vec::new(),
            killed_relays: Vec::new(),
            consumer: Some(Consumer::start(&env.queue).await?),
            queue: env.queue,
            deliveries: Vec::new(),
            promised: is_synchronous.then(Vec::new),
            balancer,
            brokers,
            patroni,
        })
    }

    /// Restarts the processes that the round killed and waits until every component is redundant again.
    pub(super) async fn restore(&mut self) -> Result<()> {
        while self.relays.len() < 2 {
            self.relays.push(self.program.run()?);
        }
        tokio::try_join!(self.patroni.restore(), self.brokers.regain_majority())?;
        self.time_to_delivery(Instant::now()).await.map(drop)
    }

    /// Waits for the first delivery of an event that was committed after `since`. Fails if a relay exits.
    pub(super) async fn time_to_delivery(&mut self, since: Instant) -> Result<Duration> {
        let consumer = self.consumer.as_ref().context("find the consumer")?;
        let (mut commits, mut recent, mut seen) = (HashMap::new(), Vec::new(), 0);
        eventually("the delivery of a new event", LIMIT, async || {
            for relay in &mut self.relays {
                ensure!(relay.is_running()?, "keep the relay running; its log:\n{}", relay.log_text());
            }
            let arrived = consumer.since(seen);
            seen += arrived.len();
            recent.extend(arrived.into_iter().filter(|delivery| delivery.arrived > since));
            for (id, at) in self.writer.take_commit_times() {
                if let Some(promised) = &mut self.promised {
                    promised.push(id.clone());
                }
                commits.extend((at > since).then_some((id, at)));
            }
            let first = recent.iter().find(|delivery| commits.contains_key(delivery.message_id()));
            Ok(first.map(|delivery| delivery.arrived - since))
        })
        .await
    }

    /// In synchronous mode, returns the events that must have survived every failover.
    pub(super) fn promised_commits(&self) -> Option<&[String]> {
        self.promised.as_deref()
    }

    /// Kills the relay that reads the slot and waits until the other one delivers.
    pub(super) async fn kill_active_relay(&mut self) -> Result<()> {
        let active = eventually("a relay to be ready", LIMIT, async || {
            for (index, relay) in self.relays.iter().enumerate() {
                if relay.get("/readyz").await?.status == 200 {
                    return Ok(Some(index));
                }
            }
            Ok(None)
        })
        .await?;
        let mut relay = self.relays.remove(active);
        relay.kill().await?;
        self.killed_relays.push(relay);
        self.time_to_delivery(Instant::now()).await.map(drop)
    }

    /// Kills the node that the relays are connected to and waits for a delivery through the remaining two.
    pub(super) async fn kill_broker_node(&mut self) -> Result<()> {
        // Stop the consumer first, so that broker redeliveries cannot affect the recorded order.
        self.deliveries.extend(self.consumer.take().context("find the consumer")?.stop().await?);
        self.brokers.nodes_mut()[self.balancer.active()].sigkill().await?;
        self.consumer = Some(Consumer::start(&self.queue).await?);
        self.time_to_delivery(Instant::now()).await.map(drop)
    }

    /// Waits for the events in `truth` and returns all deliveries of the run.
    pub(super) async fn finish(&mut self, truth: &Truth, limit: Duration) -> Result<Vec<Delivery>> {
        let remaining = truth.clone().without(&self.deliveries);
        let consumer = self.consumer.take().context("find the consumer")?;
        self.deliveries.extend(consumer.finish(&remaining, limit).await?);
        Ok(std::mem::take(&mut self.deliveries))
    }

    /// The number of automatic recoveries. A node needs one if it is promoted soon after Patroni has copied its slot.
    pub(super) fn recoveries(&self) -> usize {
        self.count_lines("recovering automatically")
    }

    /// The number of promotions after which a relay has proven that the slot skips nothing.
    pub(super) fn proofs(&self) -> usize {
        self.count_lines("its slot skips no event")
    }

    fn count_lines(&self, text: &str) -> usize {
        let lines = self.killed_relays.iter().chain(&self.relays).flat_map(Relay::log);
        lines.filter(|line| line.contains(text)).count()
    }

    /// Replaces `directory` with the logs of all relays and servers.
    pub(super) fn save_logs(&self, directory: &Path) -> Result<()> {
        if directory.exists() {
            std::fs::remove_dir_all(directory).context("remove the previous logs")?;
        }
        std::fs::create_dir_all(directory).context("create the log directory")?;
        let relays = self.killed_relays.iter().chain(&self.relays).map(Relay::log_text).collect();
        let brokers = self.brokers.nodes().iter().map(testenv::RabbitMq::log).collect();
        for (name, logs) in [("patroni", self.patroni.logs()), ("relay", relays), ("rabbitmq", brokers)] {
            for (index, log) in logs.iter().enumerate() {
                std::fs::write(directory.join(format!("{name}-{index}.log")), log).context("save a log")?;
            }
        }
        Ok(())
    }
}
