//! The queue that receives the relay's canary events (periodic end-to-end test messages).
//!
//! The queue cleans up after itself: unread messages expire after a minute, and the queue after an hour
//! without a consumer. Its arguments must never change, because RabbitMQ refuses to redeclare a queue with
//! different ones.

use std::time::Duration;

use futures_util::{StreamExt as _, TryFutureExt as _};
use lapin::options::{BasicConsumeOptions, BasicPublishOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable, LongString, ShortString};
use lapin::{BasicProperties, Channel, Confirmation};

use super::connection::LapinConnection;
use super::lapin_error::{describe, reply_code};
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
