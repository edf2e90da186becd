//! The layout of `docs/deployment.md`: several databases, a RabbitMQ cluster and partitioned queues.

use std::collections::HashMap;

use anyhow::Result;
use futures_util::future::try_join_all;
use testenv::consumer::{Consumer, Delivery, Queue};
use testenv::oracle::{Fault, Slot, judge};
use testenv::relay::Program;
use testenv::writer::{Load, Writer, create_shop};
use testenv::{Addresses, Cluster, RabbitMq, RabbitMqOptions, Scope, TestEnv, eventually};

use crate::support::{BINARY, LIMIT, RelayProcess};

const EXCHANGE: &str = "fleet";

/// One database with its writer and its two relays.
struct Shard {
    env: TestEnv,
    writer: Writer,
    active: RelayProcess,
    standby: RelayProcess,
}

impl Shard {
    /// The relays try the node with this `index` first. The routing key names the shard.
    async fn start(addresses: &Addresses, cluster: &Cluster, queue: &Queue, index: usize) -> Result<Self> {
        let scope = Scope::create(addresses.clone(), "fleet").await?;
        let env = TestEnv::without_objects(scope, BINARY, queue.clone());
        env.admin.expect(&["init"]).await?;
        env.grant().await?;
        create_shop(&*env.sql().await?).await?;
        let mut urls: Vec<_> = cluster.nodes().iter().map(RabbitMq::guest_url).collect();
        urls.rotate_left(index);
        let program = Program::new(BINARY)
            .set("postgres.url", env.relay_url())
            .set("postgres.slot", env.name())
            .set("postgres.publication", env.name())
            .set("rabbitmq.urls", urls.join(","))
            .set("rabbitmq.exchange", EXCHANGE)
            .set("rabbitmq.routing_key", env.name());
        let mut active = RelayProcess::start(&program)?;
        active.wait_ready(LIMIT).await?;
        let mut standby = RelayProcess::start(&program)?;
        standby.wait_reason("standby", LIMIT).await?;
        let load =
            Load { transactions_per_second: Some(30.0), orders: 50, seed: index as u64, ..Load::default() };
        Ok(Self { writer: env.write(&load), env, active, standby })
    }

    /// Waits until the slot has passed everything that is committed now.
    async fn catch_up(&self) -> Result<Slot> {
        let end = self.env.sql().await?.query_one("select pg_current_wal_lsn()", &[]).await?.get(0);
        eventually("the relay to catch up", LIMIT, async || {
            Ok(Some(self.env.slot().await?).filter(|slot| slot.confirmed_flush_lsn >= end))
        })
        .await
    }
}

/// Consumes up to an end marker. Queues with a single active consumer refuse the `basic.get` that `drain` uses.
async fn consume_all(queue: &Queue) -> Result<Vec<Delivery>> {
    queue.add_fault_marker(0.into()).await?;
    let consumer = Consumer::start(queue).await?;
    consumer
        .wait_until("the end marker", LIMIT, |all| all.iter().any(|one| one.fault_marker().is_some()))
        .await?;
    let mut deliveries = consumer.stop().await?;
    deliveries.retain(|delivery| delivery.fault_marker().is_none());
    Ok(deliveries)
}

/// Checks that every partition is used, and that each aggregate stays in one of them.
fn assert_partitioned(partitions: &[Vec<Delivery>]) {
    let mut homes = HashMap::new();
    for (index, deliveries) in partitions.iter().enumerate() {
        assert!(!deliveries.is_empty(), "partition {index} is empty");
        for delivery in deliveries {
            let aggregate = delivery.text("aggregate_id");
            assert_eq!(*homes.entry(aggregate).or_insert(index), index, "{aggregate:?} moved");
        }
    }
}

mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_fleet_survives_the_loss_of_a_broker_node_and_a_relay() -> Result<()> {
        let plugins = vec!["rabbitmq_consistent_hash_exchange"];
        let mut cluster =
            Cluster::with_nodes(3, RabbitMqOptions { plugins, ..RabbitMqOptions::current()? }).await?;
        // The node that declares the queues becomes their leader, and is killed below.
        let admin = Program::new(BINARY)
            .set("rabbitmq.url", cluster.node().guest_url())
            .set("rabbitmq.exchange", EXCHANGE);
        admin.expect(&["queue", "declare", "billing", "--bind", "#", "--partitions", "4"]).await?;
        let survivor = cluster.nodes()[2].guest_url();
        let queues = [0, 1, 2, 3].map(|index| Queue::existing(&survivor, &format!("billing.{index}")));
        let addresses = Scope::shared("fleet").await?.addresses().clone();
        let (mut shards, mut faults) = (Vec::new(), Vec::new());
        for index in 0..3 {
            shards.push(Shard::start(&addresses, &cluster, &queues[0], index).await?);
        }
        try_join_all(shards.iter().map(|shard| shard.writer.wait_events(100, LIMIT))).await?;
        for slot in try_join_all(shards.iter().map(Shard::catch_up)).await? {
            faults.push(Fault { arrived: 0, persisted: slot.confirmed_flush_lsn });
        }

        // The first shard loses its connection, the second its relay, and the third only the queues' leader.
        cluster.nodes_mut()[0].sigkill().await?;
        shards[1].active.kill().await?;
        shards[1].standby.wait_ready(LIMIT).await?;
        try_join_all(shards.iter().map(|shard| shard.writer.wait_events(200, LIMIT))).await?;
        try_join_all(shards.iter_mut().map(|shard| shard.writer.stop())).await?;
        try_join_all(shards.iter().map(Shard::catch_up)).await?;
        let outages =
            shards[0].active.metrics().await?.sum("postrider_sessions_total", &[("side", "broker")])?;
        assert!(outages > 0.0, "the first relay used the killed node");

        let partitions = try_join_all(queues.iter().map(consume_all)).await?;
        assert_partitioned(&partitions);
        for (shard, fault) in shards.iter().zip(faults) {
            let own = partitions.iter().flatten().filter(|delivery| delivery.routing_key == shard.env.name());
            let verdict = judge(&shard.env.truth().await?, &own.cloned().collect::<Vec<_>>(), &[fault]);
            println!("{verdict}");
            verdict.expect_clean()?;
        }
        Ok(())
    }
}
