//! The exchange and queues of one relay.

use std::collections::BTreeSet;

use amqprs::channel::{
    BasicGetArguments, ExchangeDeclareArguments, ExchangeType, QueueBindArguments, QueueDeclareArguments,
    QueueDeleteArguments, QueueUnbindArguments,
};
use amqprs::{FieldTable, FieldValue};
use anyhow::{Result, ensure};

use crate::consumer::broker::Broker;
use crate::consumer::{Delivery, Message, publish};
use crate::model::step::{QueueAction, Route};

/// The event type of the events that show that a relay has read everything before them, and the name of their queue.
pub(super) const PROBE: &str = "probe";
/// The name of the second exchange and of its queue.
pub(super) const AUDIT: &str = "audit";

/// The capacity of each queue. One message of this size fills it.
const CAPACITY_BYTES: u16 = u16::MAX;

/// A queue for each route, one for probes, and one behind another exchange.
pub(super) struct Queues {
    url: String,
    broker: Broker,
    pub(super) exchange: String,
    full: BTreeSet<&'static str>,
}

impl Queues {
    pub(super) async fn declare(url: &str, exchange: String) -> Result<Self> {
        let queues = Self {
            url: url.to_owned(),
            broker: Broker::open_for_get(url).await?,
            exchange,
            full: BTreeSet::new(),
        };
        let Self { broker, exchange, .. } = &queues;
        let audit = queues.name(AUDIT);
        for exchange in [exchange, &audit] {
            let declare =
                ExchangeDeclareArguments::of_type(exchange, ExchangeType::Topic).durable(true).finish();
            broker.request("declare an exchange", broker.channel.exchange_declare(declare)).await?;
        }
        for queue in Self::all() {
            let mut limit = FieldTable::new();
            limit.insert("x-max-length-bytes".try_into()?, FieldValue::I(CAPACITY_BYTES.into()));
            limit.insert("x-overflow".try_into()?, FieldValue::from("reject-publish"));
            let name = queues.name(queue);
            let declare = QueueDeclareArguments::durable_client_named(&name).arguments(limit).finish();
            broker.request("declare a queue", broker.channel.queue_declare(declare)).await?;
            let (exchange, key) = if queue == AUDIT { (&audit, "#") } else { (exchange, queue) };
            broker
                .request(
                    "bind a queue",
                    broker.channel.queue_bind(QueueBindArguments::new(&name, exchange, key)),
                )
                .await?;
        }
        Ok(queues)
    }

    /// The probe queue is first, so that the others are read after a probe has been seen.
    pub(super) fn all() -> impl Iterator<Item = &'static str> {
        [PROBE, AUDIT].into_iter().chain(Route::ALL.iter().map(|route| route.word()))
    }

    pub(super) fn name(&self, queue: &str) -> String {
        format!("{}.{queue}", self.exchange)
    }

    pub(super) async fn change(&mut self, action: QueueAction, route: Route) -> Result<()> {
        let (name, key, broker) = (self.name(route.word()), route.word(), &self.broker);
        match action {
            QueueAction::Bind => {
                let bind = QueueBindArguments::new(&name, &self.exchange, key);
                broker.request("bind the queue", broker.channel.queue_bind(bind)).await?;
            }
            QueueAction::Unbind => {
                let unbind = QueueUnbindArguments::new(&name, &self.exchange, key);
                broker.request("unbind the queue", broker.channel.queue_unbind(unbind)).await?;
            }
            QueueAction::Fill => {
                let filler = Message { body: vec![0; CAPACITY_BYTES.into()], ..Message::default() };
                publish(&self.url, "", &name, vec![filler]).await?;
                self.full.insert(key);
            }
            QueueAction::Drain => {
                self.full.remove(key);
                let first = self.take(key).await?;
                ensure!(first.is_some_and(|first| first.message_id().is_empty()), "drain the queue {name}");
            }
        }
        Ok(())
    }

    /// Removes the next message, unless the queue has to stay full.
    pub(super) async fn take(&self, queue: &str) -> Result<Option<Delivery>> {
        if self.full.contains(queue) {
            return Ok(None);
        }
        let get = BasicGetArguments::new(&self.name(queue)).no_ack(true).finish();
        let answer = self.broker.request("take a message", self.broker.channel.basic_get(get)).await?;
        Ok(answer.map(|(got, properties, body)| {
            Delivery::new((got.exchange().clone(), got.routing_key().clone(), false), 0, &properties, body)
        }))
    }

    pub(super) async fn delete(&self) -> Result<()> {
        for queue in Self::all() {
            let delete = QueueDeleteArguments::new(&self.name(queue));
            self.broker.request("delete a queue", self.broker.channel.queue_delete(delete)).await?;
        }
        Ok(())
    }
}
