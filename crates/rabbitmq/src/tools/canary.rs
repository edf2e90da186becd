//! The queue that receives the relay's canary events (periodic end-to-end test messages).
//!
//! The queue cleans up after itself: unread messages expire after a minute, and the queue after an hour
//! without a consumer. Its arguments must never change, because RabbitMQ refuses to redeclare a queue with
//! different ones.

use std::time::Duration;

use futures_util::{StreamExt as _, TryFutureExt as _};
use lapin::options::{
    BasicConsumeOptions, BasicGetOptions, BasicPublishOptions, QueueDeclareOptions, QueueDeleteOptions,
};
use lapin::types::{AMQPValue, FieldTable, LongString, ShortString};
use lapin::{BasicProperties, Channel, Confirmation};

use super::connection::LapinConnection;
use super::inspect::{WriteFound, inspect};
use super::lapin_error::{describe, reply_code};
use crate::endpoint::Endpoint;
use crate::outage::{Outage, OutageKind, with_timeout};
use crate::settings::Settings;

const MESSAGE_TTL_MS: i32 = 60_000;
const EXPIRES_MS: i32 = 3_600_000;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A consumer of the canary queue, on its own connection.
pub struct CanaryQueue {
    broker: LapinConnection,
    /// Dropping the channel would cancel the consumer.
    _channel: Channel,
    deliveries: lapin::Consumer,
}

impl CanaryQueue {
    /// Declares the queue and starts consuming. It also publishes one probe, so that a missing permission
    /// closes this channel rather than one that carries real events.
    ///
    /// # Errors
    ///
    /// The broker is unreachable or refuses an operation. A refusal names the required permissions.
    pub async fn open(settings: &Settings, queue: &str) -> Result<Self, Outage> {
        let broker = Box::pin(LapinConnection::connect_any(settings)).await?;
        let step = format!("open the canary's queue {queue:?}");
        let opening = subscribe(&broker, queue).map_err(|error| {
            let hint = if reply_code(&error) == Some(403) { permission_hint(queue) } else { String::new() };
            Outage::new(OutageKind::Closed, format!("{step}: {}{hint}", describe(&error)))
        });
        let (channel, deliveries) = with_timeout(settings.confirm_timeout, &step, opening).await?;
        Ok(Self { broker, _channel: channel, deliveries })
    }

    /// Waits for the next canary event and returns its message id. Cancel safe.
    ///
    /// # Errors
    ///
    /// The queue was deleted or the connection was lost.
    pub async fn next(&mut self) -> Result<String, Outage> {
        loop {
            let delivery = match self.deliveries.next().await {
                Some(Ok(delivery)) => delivery,
                Some(Err(error)) => return Err(self.broker.lost(&error)),
                None => {
                    let why = "read the canary's queue: the broker cancelled the consumer".to_owned();
                    return Err(Outage::new(OutageKind::Closed, why));
                }
            };
            if let Some(id) = delivery.properties.message_id() {
                return Ok(id.to_string());
            }
        }
    }

    /// Closes the connection.
    pub async fn close(self) {
        self.broker.close(CLOSE_TIMEOUT).await;
    }
}

/// Lists the permissions that the canary lacks, without creating its queue or removing a message.
pub async fn missing_canary_permissions(
    endpoint: &Endpoint,
    settings: &Settings,
    queue: &str,
) -> Result<Vec<String>, Outage> {
    let default_exchange = Settings { exchange: String::new(), ..settings.clone() };
    let write = Box::pin(inspect(endpoint, &default_exchange)).await?.write;
    let broker = Box::pin(LapinConnection::connect(endpoint, settings)).await?;
    // RabbitMQ checks the permission before it finds that the argument is invalid or that the queue is missing.
    let attempts = async {
        let mut invalid = FieldTable::default();
        invalid.insert("x-message-ttl".into(), AMQPValue::LongInt(-1));
        let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
        let channel = broker.connection.create_channel().await?;
        let configure = channel.queue_declare(queue.into(), durable, invalid).await.err();
        let channel = broker.connection.create_channel().await?;
        let read = channel.basic_get(queue.into(), BasicGetOptions { no_ack: false }).await.err();
        Ok([configure, read].map(|error| error.as_ref().and_then(reply_code) == Some(403)))
    };
    let attempts = attempts.map_err(|error| broker.lost(&error));
    let refused = with_timeout(endpoint.connect_timeout, "check the canary's permissions", attempts).await;
    broker.close(CLOSE_TIMEOUT).await;
    let [configure, read] = refused?;
    let permissions = [
        (configure, format!("configure on {queue}")),
        (read, format!("read on {queue}")),
        (matches!(write, Some(WriteFound::Refused(_))), "write on amq.default".to_owned()),
    ];
    Ok(permissions.into_iter().filter_map(|(is_missing, name)| is_missing.then_some(name)).collect())
}

/// Declares the canary's queue as the relay does, and deletes it again if it is new and unused. Returns the broker's
/// message if that is refused, for example because of a limit on queues.
pub async fn refused_canary_queue(
    endpoint: &Endpoint,
    settings: &Settings,
    queue: &str,
) -> Result<Option<String>, Outage> {
    let broker = Box::pin(LapinConnection::connect(endpoint, settings)).await?;
    let declare = async |passive| {
        let channel = broker.connection.create_channel().await?;
        let options = QueueDeclareOptions { durable: true, passive, ..QueueDeclareOptions::default() };
        channel.queue_declare(queue.into(), options, arguments()).await.map(|_| channel)
    };
    let declaring = async {
        let is_new = declare(true).await.is_err();
        match declare(false).await {
            Ok(channel) if is_new => {
                let unused = QueueDeleteOptions { if_unused: true, if_empty: true, nowait: false };
                // This fails if a relay has just started to use the queue.
                let _ = channel.queue_delete(queue.into(), unused).await;
                Ok(None)
            }
            declared => Ok(declared.err().as_ref().map(describe)),
        }
    };
    let refused = with_timeout(endpoint.connect_timeout, "declare the canary's queue", declaring).await;
    broker.close(CLOSE_TIMEOUT).await;
    refused
}

async fn subscribe(broker: &LapinConnection, queue: &str) -> lapin::Result<(Channel, lapin::Consumer)> {
    let name = ShortString::from(queue);
    let channel = broker.confirm_channel().await?;
    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    channel.queue_declare(name.clone(), durable, arguments()).await?;
    let options = BasicPublishOptions { mandatory: true, immediate: false };
    // The probe has no message id, so `next` skips it.
    let probe = BasicProperties::default();
    let probed = channel.basic_publish(ShortString::default(), name.clone(), options, &[], probe).await?;
    if !matches!(probed.await?, Confirmation::Ack(None)) {
        tracing::debug!("the canary's queue did not take a message");
    }
    let options = BasicConsumeOptions { no_ack: true, ..BasicConsumeOptions::default() };
    let deliveries =
        channel.basic_consume(name, ShortString::default(), options, FieldTable::default()).await?;
    Ok((channel, deliveries))
}

fn arguments() -> FieldTable {
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString(LongString::from("classic")));
    arguments.insert("x-message-ttl".into(), AMQPValue::LongInt(MESSAGE_TTL_MS));
    arguments.insert("x-expires".into(), AMQPValue::LongInt(EXPIRES_MS));
    arguments
}

/// Explains which permissions the canary needs. In permissions, the default exchange is called `amq.default`.
fn permission_hint(queue: &str) -> String {
    format!(
        "; the user needs the permissions configure, write and read on {queue}, and write on amq.default \
         (`rabbitmqctl set_permissions`)"
    )
}
