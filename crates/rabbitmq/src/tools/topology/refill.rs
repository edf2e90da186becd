//! Prepares a queue that is in use for receiving its events again, for `postrider consumers start`.

use std::time::{Duration, SystemTime};

use futures_util::StreamExt as _;
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicQosOptions, QueueBindOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use tokio::time::{Instant, sleep, timeout};

use super::{Client, LapinConnection, NO_LIMIT, Topology, TopologyError, TopologyObject, explain};
use crate::outage::Outage;
use crate::settings::Settings;
use crate::tools::lapin_error::{describe, reply_code};

const CONSUMED: &str = "a process consumes it. Stop all processes of the consumer";
/// A queue counts a consumer for a moment after its channel has closed.
const LEAVE_TIME: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After this long without a delivery, the queue is asked whether another consumer has come.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// What identifies a message in a queue, whether it has come through an exchange or is a copy.
pub struct QueuedMessage<'a> {
    /// Its `message_id`.
    pub id: &'a str,
    /// The routing key of its event.
    pub routing_key: &'a [u8],
    /// Its body.
    pub body: &'a [u8],
}

impl<'a> QueuedMessage<'a> {
    /// The header in which a copy keeps the routing key of its event.
    pub const ROUTING_KEY: &'static str = "postrider_routing_key";

    fn of(delivery: &'a Delivery) -> Self {
        let header =
            delivery.properties.headers().as_ref().and_then(|all| all.inner().get(Self::ROUTING_KEY));
        let routing_key = match header {
            Some(AMQPValue::LongString(key)) => key.as_bytes(),
            _ => delivery.routing_key.as_str().as_bytes(),
        };
        let id = delivery.properties.message_id().as_ref().map_or("", ShortString::as_str);
        Self { id, routing_key, body: &delivery.data }
    }
}

/// Whether a process consumes any of these queues, which need not exist.
pub async fn has_consumers(settings: &Settings, queues: &[String]) -> Result<bool, TopologyError> {
    let client = Box::pin(Client::connect(settings)).await?;
    let search = async {
        for name in queues {
            if client.exists(&queue_object(name)).await?
                && client.settled_status(name, LEAVE_TIME).await?.consumer_count() > 0
            {
                return Ok(true);
            }
        }
        Ok(false)
    };
    let result = search.await;
    client.broker.close(settings.confirm_timeout).await;
    result
}

/// Returns the name of a queue that another tool has declared, and that may therefore have a delivery limit.
pub async fn foreign_queue(
    settings: &Settings,
    topology: &Topology,
) -> Result<Option<String>, TopologyError> {
    let client = Box::pin(Client::connect(settings)).await?;
    let search = async {
        for object in topology.objects(settings) {
            if let TopologyObject::Queue { name, parking: Some(_) } = &object
                && client.exists(&object).await?
                && !client.has_our_settings(&object).await?
            {
                return Ok(Some(name.clone()));
            }
        }
        Ok(None)
    };
    let result = search.await;
    client.broker.close(settings.confirm_timeout).await;
    result
}

/// Deletes the messages for which `is_unwanted` holds from queues without a consumer. The others stay in their order, and their
/// number is returned.
///
/// They are held unacknowledged until the end, because a copy at the tail would be behind their sender's newer messages.
pub async fn remove_messages(
    settings: &Settings,
    queues: &[String],
    is_unwanted: impl Fn(&QueuedMessage<'_>) -> bool,
) -> Result<u64, TopologyError> {
    let client = Box::pin(Client::connect(settings)).await?;
    let removal = async {
        let mut requeued = 0;
        for queue in queues {
            // A quorum queue can lose the last acknowledgements of a channel, so only a pass that finds nothing is proof.
            requeued += loop {
                let pass = client.remove_from(queue, &is_unwanted).await?;
                if !pass.has_removed {
                    break u64::from(pass.held);
                }
            };
        }
        Ok(requeued)
    };
    let result = removal.await;
    client.broker.close(settings.confirm_timeout).await;
    result
}

/// A queue that drops whatever it receives, and that ends with its connection.
///
/// While it has a consumer's patterns, the relay does not quarantine the events that only this consumer receives. That would
/// block their aggregates for all other consumers.
pub struct Sink {
    broker: LapinConnection,
    limit: Duration,
}

impl Sink {
    /// Binds the patterns of `topology` to a new queue, whose name begins with that of the consumer's.
    pub async fn open(settings: &Settings, topology: &Topology) -> Result<Self, TopologyError> {
        let client = Box::pin(Client::connect(settings)).await?;
        let unique = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().subsec_nanos();
        // The permissions for partitions allow this name, and no partition's number has a leading zero.
        let name = format!("{}.0{unique:09}", topology.queue);
        if let Some(problem) = queue_object(&name).name_problem() {
            return Err(TopologyError::Invalid(format!("declare queue {name:?}: {problem}")));
        }
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("classic".into()));
        arguments.insert("x-max-length".into(), AMQPValue::LongInt(0));
        arguments.insert("x-overflow".into(), AMQPValue::LongString("drop-head".into()));
        let declare = async {
            let channel = client.broker.connection.create_channel().await?;
            let options = QueueDeclareOptions { exclusive: true, ..QueueDeclareOptions::default() };
            channel.queue_declare(name.as_str().into(), options, arguments).await?;
            for pattern in &topology.patterns {
                let (to, from, key) =
                    (name.as_str().into(), settings.exchange.as_str().into(), pattern.as_str().into());
                channel.queue_bind(to, from, key, QueueBindOptions::default(), FieldTable::default()).await?;
            }
            Ok(())
        };
        client.request(&name, declare).await?;
        Ok(Self { broker: client.broker, limit: settings.confirm_timeout })
    }

    /// Deletes the queue.
    pub async fn close(self) {
        self.broker.close(self.limit).await;
    }
}

fn refused(queue: &str, why: &str) -> TopologyError {
    TopologyError::Refused(format!("take the old events out of queue {queue:?}: {why}"))
}

fn queue_object(name: &str) -> TopologyObject {
    TopologyObject::Queue { name: name.to_owned(), parking: Some(String::new()) }
}

/// The result of reading a queue once.
#[derive(Default)]
struct Pass {
    has_removed: bool,
    /// The number of messages that return to the queue.
    held: u16,
}

impl<'a> Client<'a> {
    async fn connect(settings: &'a Settings) -> Result<Self, Outage> {
        let broker = Box::pin(LapinConnection::connect_any(settings)).await?;
        Ok(Self { broker, settings, delivery_limit: NO_LIMIT })
    }

    /// Reads the messages that the queue has now.
    async fn remove_from(
        &self,
        queue: &str,
        is_unwanted: &impl Fn(&QueuedMessage<'_>) -> bool,
    ) -> Result<Pass, TopologyError> {
        // The consumer of the previous pass counts until its messages are requeued, which can take long if they are many.
        let status = self.settled_status(queue, self.settings.confirm_timeout).await?;
        if status.consumer_count() > 0 {
            return Err(refused(queue, CONSUMED));
        }
        if status.message_count() == 0 {
            return Ok(Pass::default());
        }
        let subscribe = async {
            let channel = self.broker.connection.create_channel().await?;
            channel.basic_qos(u16::MAX, BasicQosOptions::default()).await?;
            let (tag, options) = (ShortString::default(), BasicConsumeOptions::default());
            let consumer = channel.basic_consume(queue.into(), tag, options, FieldTable::default()).await?;
            Ok((channel, consumer))
        };
        let (channel, mut consumer) = self.request(queue, subscribe).await?;
        let pass = self.sift(queue, &mut consumer, status.message_count(), is_unwanted).await;
        // The consumer must outlive its channel, because dropping it cancels it. A quorum queue would then requeue a delivery
        // that is in transit at once, ahead of the messages that are held.
        let closed = self.request(queue, channel.close(200, ShortString::default())).await;
        pass.and_then(|pass| closed.map(|()| pass))
    }

    /// Receives `unread` messages, and acknowledges the unwanted ones.
    async fn sift(
        &self,
        queue: &str,
        consumer: &mut lapin::Consumer,
        mut unread: u32,
        is_unwanted: &impl Fn(&QueuedMessage<'_>) -> bool,
    ) -> Result<Pass, TopologyError> {
        let (mut pass, mut last_delivery) = (Pass::default(), Instant::now());
        while unread > 0 {
            if pass.held == u16::MAX {
                let why =
                    "it has over 65,535 other messages, which is more than RabbitMQ lets a client look past";
                return Err(refused(queue, why));
            }
            let Ok(next) = timeout(IDLE_TIMEOUT, consumer.next()).await else {
                let status = self.status(queue).await?;
                if status.consumer_count() > 1 {
                    return Err(refused(queue, CONSUMED));
                }
                if last_delivery.elapsed() < self.settings.confirm_timeout {
                    continue;
                }
                if status.message_count() > 0 {
                    return Err(refused(queue, "it delivers nothing"));
                }
                break;
            };
            let delivery = next.ok_or_else(|| refused(queue, "it has been deleted"))?;
            let delivery = delivery.map_err(|error| self.broker.lost(&error))?;
            (unread, last_delivery) = (unread - 1, Instant::now());
            if is_unwanted(&QueuedMessage::of(&delivery)) {
                self.request(queue, delivery.ack(BasicAckOptions::default())).await?;
                pass.has_removed = true;
            } else {
                pass.held += 1;
            }
        }
        Ok(pass)
    }

    /// Returns the queue's status once it has no consumer, or else after `limit`.
    async fn settled_status(&self, queue: &str, limit: Duration) -> Result<lapin::Queue, Outage> {
        let deadline = Instant::now() + limit;
        loop {
            let status = self.status(queue).await?;
            if status.consumer_count() == 0 || Instant::now() >= deadline {
                return Ok(status);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Awaits requests about a queue with a timeout.
    async fn request<T>(
        &self,
        queue: &str,
        request: impl Future<Output = lapin::Result<T>>,
    ) -> Result<T, TopologyError> {
        let limit = self.settings.confirm_timeout;
        let result = timeout(limit, request)
            .await
            .map_err(|_| Outage::silent(&format!("use queue {queue:?}"), limit))?;
        result.map_err(|error| match reply_code(&error) {
            Some(code) => explain(&queue_object(queue), (code, describe(&error))),
            None => self.broker.lost(&error).into(),
        })
    }
}
