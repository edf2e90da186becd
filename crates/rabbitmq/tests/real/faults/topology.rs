//! Declared queues keep aggregates together and drop nothing. The broker needs the consistent-hash plugin.

use std::collections::BTreeSet;
use std::num::NonZeroU16;

use anyhow::{Context as _, Result};
use futures_util::StreamExt as _;
use lapin::message::Delivery;
use lapin::options::{
    BasicConsumeOptions, BasicRejectOptions, ExchangeDeleteOptions, QueueDeclareOptions, QueueDeleteOptions,
    QueuePurgeOptions,
};
use lapin::types::FieldTable;
use postrider_rabbitmq::{
    ParkingQueue, Partitions, Publisher, SendBackTo, Settings, Topology, declare_topology,
};
use postrider_relay::{HeaderValue, WindowEnd};
use testenv::{LIMIT, RabbitMq, RabbitMqOptions, Turn, eventually};

use super::{EXCHANGE, confirmed};
use crate::support::{TestClient, answer, message_with, ready, settings, window};

const AGGREGATES: u32 = 30;

fn topology(queue: &str, partitions: u16) -> Topology {
    let partitions =
        NonZeroU16::new(partitions).map(|count| Partitions { count, hash_header: "aggregate_id".to_owned() });
    Topology { queue: queue.to_owned(), patterns: vec![format!("{queue}.*")], partitions, owner: None }
}

/// Publishes messages with these ids. Each has its own routing key.
async fn publish(settings: &Settings, queue: &str, ids: std::ops::Range<u32>) -> Result<()> {
    let mut publisher = Publisher::start(settings.clone());
    ready(&mut publisher).await?;
    publisher.publish(window(
        1,
        ids.clone().map(|id| {
            message_with(id, EXCHANGE, &format!("{queue}.{id}"), |message| {
                message.headers =
                    vec![("aggregate_id".into(), HeaderValue::Text((id % AGGREGATES).to_string().into()))];
            })
        }),
    ));
    let mut result = answer(&mut publisher).await?;
    if result.end == WindowEnd::Stalled {
        result = answer(&mut publisher).await?;
    }
    assert_eq!(confirmed(&result), ids.len());
    Ok(())
}

async fn consume(client: &TestClient, queue: &str) -> Result<lapin::Consumer> {
    Ok(client
        .channel
        .basic_consume(queue.into(), "".into(), BasicConsumeOptions::default(), FieldTable::default())
        .await?)
}

async fn receive(consumer: &mut lapin::Consumer) -> Result<Delivery> {
    Ok(tokio::time::timeout(LIMIT, consumer.next()).await?.context("the consumer is active")??)
}

async fn check_redelivery_and_dead_lettering(client: &TestClient, settings: &Settings) -> Result<()> {
    declare_topology(settings, &topology("single", 0), false).await?;
    let mut active = consume(client, "single").await?;
    let _standby = consume(client, "single").await?;
    publish(settings, "single", 0..1).await?;
    for _ in 0..25 {
        receive(&mut active).await?.reject(BasicRejectOptions { requeue: true }).await?;
    }
    receive(&mut active).await?.reject(BasicRejectOptions { requeue: false }).await?;
    eventually("the message to be parked", LIMIT, async || {
        Ok((depth(client, "single.parked").await? == 1).then_some(()))
    })
    .await?;
    ParkingQueue::open(settings, "single.parked", 10).await?.close().await?;
    let mut parking = ParkingQueue::open(settings, "single.parked", 10).await?;
    let message = parking.next().await?.context("the parked message")?;
    assert_eq!(message.reason().as_deref(), Some("rejected"));
    assert_eq!(
        message.exchange(),
        Some(SendBackTo::Exchange { exchange: EXCHANGE.to_owned(), routing_key: "single.0".to_owned() })
    );
    parking.send_back(&message, &message.queue().context("the original queue")?).await?;
    assert_eq!(receive(&mut active).await?.data, message.body());
    Ok(parking.close().await?)
}

async fn depth(client: &TestClient, queue: &str) -> Result<u32> {
    let passive = QueueDeclareOptions { passive: true, ..Default::default() };
    Ok(client.channel.queue_declare(queue.into(), passive, FieldTable::default()).await?.message_count())
}

async fn check_partitions(client: &TestClient, settings: &Settings) -> Result<()> {
    // Declaring again must not move any aggregate.
    for ids in [0..60, 60..120] {
        declare_topology(settings, &topology("spread", 3), false).await?;
        publish(settings, "spread", ids).await?;
    }
    let mut total = 0;
    for queue in ["spread.0", "spread.1", "spread.2"] {
        let count = eventually("a partition with messages", LIMIT, async || {
            Ok(Some(depth(client, queue).await?).filter(|count| *count > 0))
        })
        .await?;
        let (mut consumer, mut ids) = (consume(client, queue).await?, Vec::new());
        for _ in 0..count {
            ids.push(
                receive(&mut consumer)
                    .await?
                    .properties
                    .message_id()
                    .as_ref()
                    .context("an id")?
                    .as_str()
                    .parse::<u32>()?,
            );
        }
        let aggregates: BTreeSet<_> = ids.iter().map(|id| id % AGGREGATES).collect();
        assert!(ids.is_sorted() && ids.len() == 4 * aggregates.len(), "{queue}: {ids:?}");
        total += count;
    }
    assert_eq!(total, 120);
    for (count, expected) in [(0, "with partitions"), (2, "more partitions"), (4, "fewer partitions")] {
        let error =
            declare_topology(settings, &topology("spread", count), false).await.expect_err("a conflict");
        assert!(error.to_string().contains(expected), "{error}");
    }
    Ok(())
}

/// Deletes each partition in turn under a backlog, and follows the steps that the refusal prints.
async fn check_repair(client: &TestClient, settings: &Settings) -> Result<()> {
    let (whole, queues) = (topology("torn", 3), ["torn.0", "torn.1", "torn.2"]);
    declare_topology(settings, &whole, false).await?;
    for deleted in queues {
        publish(settings, "torn", 0..AGGREGATES).await?;
        client.channel.queue_delete(deleted.into(), QueueDeleteOptions::default()).await?;
        let error = declare_topology(settings, &whole, false).await.expect_err("a backlog").to_string();
        assert!(
            error.contains(&format!("declare '{deleted}' --exchange amq.direct --bind unused")),
            "{error}"
        );

        let mut direct = settings.clone();
        "amq.direct".clone_into(&mut direct.exchange);
        let alone = Topology { patterns: vec!["unused".to_owned()], ..topology(deleted, 0) };
        declare_topology(&direct, &alone, false).await?;
        declare_topology(settings, &whole, false).await?;
        publish(settings, "torn", 0..AGGREGATES).await?;
        assert_eq!(depth(client, deleted).await?, 0, "aggregates have moved under their backlog");

        for queue in queues {
            client.channel.queue_purge(queue.into(), QueuePurgeOptions::default()).await?;
        }
        declare_topology(settings, &whole, false).await?;
        publish(settings, "torn", 0..AGGREGATES).await?;
        eventually("the partition to receive events again", LIMIT, async || {
            Ok((depth(client, deleted).await? > 0).then_some(()))
        })
        .await?;
    }
    // Unacknowledged messages do not count towards a queue's length.
    for queue in queues {
        client.channel.queue_purge(queue.into(), QueuePurgeOptions::default()).await?;
    }
    let _consumer = consume(client, "torn.0").await?;
    client.channel.exchange_delete("torn.partitions".into(), ExchangeDeleteOptions::default()).await?;
    let error = declare_topology(settings, &whole, false).await.expect_err("a consumer").to_string();
    assert!(error.contains(r#"lacks x-consistent-hash exchange "torn.partitions""#), "{error}");
    Ok(())
}

mod versioned {
    use super::*;

    #[tokio::test]
    async fn declared_queues_keep_order_and_drop_nothing() -> Result<()> {
        let _turn = Turn::take().await?;
        let server = RabbitMq::start(RabbitMqOptions {
            plugins: vec!["rabbitmq_consistent_hash_exchange"],
            ..Default::default()
        })
        .await?;
        let client = TestClient::open(&server.guest_url()).await?;
        let settings = settings(&server.guest_url(), EXCHANGE)?;
        check_redelivery_and_dead_lettering(&client, &settings).await?;
        check_partitions(&client, &settings).await?;
        check_repair(&client, &settings).await
    }
}
