//! Declares, binds and inspects test queues.

use std::time::Duration;

use amqprs::channel::{
    BasicGetArguments, ExchangeDeclareArguments, ExchangeType, QueueBindArguments, QueueDeclareArguments,
    QueueDeleteArguments, QueuePurgeArguments, QueueUnbindArguments,
};
use amqprs::{FieldTable, FieldValue};
use anyhow::{Context as _, Result};
use tokio::time::{Instant, sleep};
use tokio_postgres::types::PgLsn;

use super::broker::Broker;
use super::publish::{self, Message};
use crate::delivery::{Delivery, FAULT_MARKER, Properties, Value};
use crate::wait::{LIMIT, eventually};

/// The type of a durable queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueKind {
    /// A classic queue.
    Classic,
    /// A quorum queue.
    Quorum,
}

/// The address of a durable queue. Each method opens a new connection, so the value stays usable across
/// broker restarts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Queue {
    url: String,
    name: String,
}

impl Queue {
    /// Refers to a queue that something else has declared.
    pub fn existing(url: &str, name: &str) -> Self {
        Self { url: url.to_owned(), name: name.to_owned() }
    }

    /// Declares a durable queue, with further arguments such as `x-max-length`.
    ///
    /// RabbitMQ gives a new quorum queue five seconds to elect its leader, which a busy machine can exceed. It then
    /// deletes the queue and reports an internal error, so this function repeats the declaration.
    pub async fn declare(
        url: &str,
        name: &str,
        kind: QueueKind,
        arguments: &[(&str, Value)],
    ) -> Result<Self> {
        let queue = Self::existing(url, name);
        let mut table = FieldTable::new();
        let kind = match kind {
            QueueKind::Classic => "classic",
            QueueKind::Quorum => "quorum",
        };
        // An explicit type, such as `stream`, takes precedence. amqprs encodes a wrong length if a key is set twice.
        if arguments.iter().all(|(name, _)| *name != "x-queue-type") {
            table.insert("x-queue-type".try_into()?, FieldValue::from(kind));
        }
        for (name, value) in arguments {
            table.insert((*name).try_into()?, value.field()?);
        }
        let mut declare = QueueDeclareArguments::durable_client_named(name);
        declare.arguments(table);
        let deadline = Instant::now() + LIMIT;
        loop {
            let broker = Broker::open(url).await?;
            match broker.request("declare the queue", broker.channel.queue_declare(declare.clone())).await {
                Ok(_) => return broker.close().await.map(|()| queue),
                Err(error) if broker.had_internal_error() && Instant::now() < deadline => {
                    eprintln!("{error:#}");
                    sleep(Duration::from_secs(1)).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Declares a queue and a durable topic exchange, and binds them with the routing key `#`.
    pub async fn bound(url: &str, name: &str, kind: QueueKind, exchange: &str) -> Result<Self> {
        let queue = Self::declare(url, name, kind, &[]).await?;
        queue.bind(exchange, "#").await?;
        Ok(queue)
    }

    /// Declares the durable topic exchange and binds the queue to it.
    pub async fn bind(&self, exchange: &str, routing_key: &str) -> Result<()> {
        let declare = ExchangeDeclareArguments::of_type(exchange, ExchangeType::Topic).durable(true).finish();
        let bind = QueueBindArguments::new(&self.name, exchange, routing_key);
        let broker = Broker::open(&self.url).await?;
        broker.request("declare the exchange", broker.channel.exchange_declare(declare)).await?;
        broker.request("bind the queue", broker.channel.queue_bind(bind)).await?;
        broker.close().await
    }

    /// Declares a durable headers exchange and binds the queue for messages that match all `headers`.
    pub async fn bind_headers(&self, exchange: &str, headers: &[(&str, Value)]) -> Result<()> {
        let declare =
            ExchangeDeclareArguments::of_type(exchange, ExchangeType::Headers).durable(true).finish();
        let mut table = FieldTable::new();
        table.insert("x-match".try_into()?, FieldValue::from("all"));
        for (name, value) in headers {
            table.insert((*name).try_into()?, value.field()?);
        }
        let bind = QueueBindArguments::new(&self.name, exchange, "").arguments(table).finish();
        let broker = Broker::open(&self.url).await?;
        broker.request("declare the exchange", broker.channel.exchange_declare(declare)).await?;
        broker.request("bind the queue", broker.channel.queue_bind(bind)).await?;
        broker.close().await
    }

    /// Removes the binding with this routing key.
    pub async fn unbind(&self, exchange: &str, routing_key: &str) -> Result<()> {
        let unbind = QueueUnbindArguments::new(&self.name, exchange, routing_key);
        let broker = Broker::open(&self.url).await?;
        broker.request("unbind the queue", broker.channel.queue_unbind(unbind)).await?;
        broker.close().await
    }

    /// The broker's URL.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The queue's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Appends a fault marker with the slot position. After the marker, the oracle accepts duplicates from
    /// that position onward.
    ///
    /// Read the slot, add the marker, and then inject the fault. After a crash, wait until the slot is
    /// inactive before reading it.
    pub async fn add_fault_marker(&self, persisted: PgLsn) -> Result<()> {
        let message = Message {
            properties: Properties { delivery_mode: Some(2), ..Properties::default() },
            headers: vec![(FAULT_MARKER.to_owned(), Value::Text(persisted.to_string()))],
            body: Vec::new(),
        };
        publish::publish(&self.url, "", &self.name, vec![message]).await.context("add a fault marker")
    }

    /// The number of ready messages.
    pub async fn depth(&self) -> Result<u32> {
        let (depth, _) = self.counts().await?;
        Ok(depth)
    }

    /// The number of messages once all consumers are gone and their unacknowledged messages have been
    /// requeued.
    pub async fn left(&self) -> Result<u32> {
        eventually("the consumers to be gone", LIMIT, async || {
            let (depth, consumers) = self.counts().await?;
            Ok((consumers == 0).then_some(depth))
        })
        .await
    }

    /// Returns the number of ready messages and the number of consumers.
    async fn counts(&self) -> Result<(u32, u32)> {
        eventually("an answer of the queue", LIMIT, async || {
            let broker = Broker::open_for_get(&self.url).await?;
            let (depth, consumers) = self.reported_counts(&broker).await?;
            // A quorum queue also reports zeros when its leader does not answer within 250 ms
            // (`rabbit_quorum_queue:stat/2`). Verify with `basic.get`; closing the channel requeues any
            // message that it fetched.
            let get = BasicGetArguments::new(&self.name).finish();
            let sure = (depth, consumers) != (0, 0)
                || broker.request("look for a message", broker.channel.basic_get(get)).await?.is_none();
            broker.close().await?;
            Ok(sure.then_some((depth, consumers)))
        })
        .await
    }

    async fn reported_counts(&self, broker: &Broker) -> Result<(u32, u32)> {
        let passive = QueueDeclareArguments::durable_client_named(&self.name).passive(true).finish();
        let answer = broker.request("look at the queue", broker.channel.queue_declare(passive)).await?;
        let (_, depth, consumers) = answer.context("read the queue's depth")?;
        Ok((depth, consumers))
    }

    /// Removes and returns the first message, if there is one.
    pub async fn take(&self) -> Result<Option<Delivery>> {
        let broker = Broker::open_for_get(&self.url).await?;
        let taken = self.take_from(&broker).await?;
        broker.close().await?;
        Ok(taken)
    }

    /// Fetches the first message and lets the broker requeue it, which counts as a delivery. Returns whether there was one.
    pub async fn look(&self) -> Result<bool> {
        let broker = Broker::open_for_get(&self.url).await?;
        let get = BasicGetArguments::new(&self.name).finish();
        let answer = broker.request("look at a message", broker.channel.basic_get(get)).await?;
        broker.close().await?;
        Ok(answer.is_some())
    }

    async fn take_from(&self, broker: &Broker) -> Result<Option<Delivery>> {
        let get = BasicGetArguments::new(&self.name).no_ack(true).finish();
        let answer = broker.request("take a message", broker.channel.basic_get(get)).await?;
        Ok(answer.map(|(got, properties, body)| {
            let route = (got.exchange().clone(), got.routing_key().clone(), got.redelivered());
            Delivery::new(route, 0, &properties, body)
        }))
    }

    /// Waits until there is a message, and takes it out.
    pub async fn wait_take(&self, limit: Duration) -> Result<Delivery> {
        let broker = Broker::open_for_get(&self.url).await?;
        let taken = eventually("a message", limit, async || self.take_from(&broker).await).await?;
        broker.close().await?;
        Ok(taken)
    }

    /// Removes all ready messages.
    pub async fn purge(&self) -> Result<()> {
        let broker = Broker::open(&self.url).await?;
        broker
            .request("purge the queue", broker.channel.queue_purge(QueuePurgeArguments::new(&self.name)))
            .await?;
        broker.close().await
    }

    /// Deletes the queue.
    pub async fn delete(&self) -> Result<()> {
        let broker = Broker::open(&self.url).await?;
        broker
            .request("delete the queue", broker.channel.queue_delete(QueueDeleteArguments::new(&self.name)))
            .await?;
        broker.close().await
    }
}
