//! Publishes test messages and fault markers directly, without the relay.

use amqprs::channel::{BasicPublishArguments, ConfirmSelectArguments};
use amqprs::{BasicProperties, FieldTable};
use anyhow::{Context as _, Result, bail};
use tokio::time::timeout;

use super::broker::Broker;
use super::callbacks::BrokerReply;
use crate::LIMIT;
use crate::delivery::{Properties, Value};

/// A message to publish.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Message {
    /// The AMQP properties.
    pub properties: Properties,
    /// The headers. [`Value::Other`] is not supported.
    pub headers: Vec<(String, Value)>,
    /// The body.
    pub body: Vec<u8>,
}

/// Publishes messages in order and waits for their confirms. A nack or a return is an error.
pub async fn publish(url: &str, exchange: &str, routing_key: &str, messages: Vec<Message>) -> Result<()> {
    let mut publisher = Publisher::open(url).await?;
    publisher.publish(exchange, routing_key, messages).await?;
    publisher.broker.close().await
}

/// A connection for a test that publishes many times.
pub struct Publisher {
    broker: Broker,
    published: u64,
}

impl Publisher {
    /// Connects to the broker.
    pub async fn open(url: &str) -> Result<Self> {
        let broker = Broker::open(url).await?;
        broker
            .request("select confirms", broker.channel.confirm_select(ConfirmSelectArguments::new(false)))
            .await?;
        Ok(Self { broker, published: 0 })
    }

    /// Like [`publish`], on this connection.
    pub async fn publish(&mut self, exchange: &str, routing_key: &str, messages: Vec<Message>) -> Result<()> {
        let broker = &mut self.broker;
        let first = self.published + 1;
        self.published += messages.len() as u64;
        let route = BasicPublishArguments::new(exchange, routing_key).mandatory(true).finish();
        for Message { properties, headers, body } in messages {
            let properties = content_header(properties, headers)?;
            broker.request("publish", broker.channel.basic_publish(properties, body, route.clone())).await?;
        }
        // Confirms can arrive out of order, so track each delivery tag.
        let mut open: std::collections::BTreeSet<u64> = (first..=self.published).collect();
        while !open.is_empty() {
            let reply = timeout(LIMIT, broker.replies.recv()).await.context("wait for confirms in time")?;
            match reply.context("wait for confirms on an open channel")? {
                BrokerReply::Confirmed { tag, multiple: true } => open.retain(|open| *open > tag),
                BrokerReply::Confirmed { tag, multiple: false } => _ = open.remove(&tag),
                BrokerReply::Refused(why) => {
                    bail!("publish to exchange {exchange:?} with {routing_key:?}: {why}")
                }
            }
        }
        Ok(())
    }
}

fn content_header(sent: Properties, headers: Vec<(String, Value)>) -> Result<BasicProperties> {
    let mut table = FieldTable::new();
    for (name, value) in headers {
        table.insert(name.try_into()?, value.field()?);
    }
    Ok(BasicProperties::new(
        sent.content_type,
        sent.content_encoding,
        Some(table),
        sent.delivery_mode,
        sent.priority,
        sent.correlation_id,
        sent.reply_to,
        sent.expiration,
        sent.message_id,
        sent.timestamp,
        sent.message_type,
        sent.user_id,
        sent.app_id,
        sent.cluster_id,
    ))
}
