//! Lists, resends and discards the messages in a consumer's parking queue.
//!
//! A message is acknowledged only after its copy was confirmed and routed, or when it is discarded. All other
//! messages return to their positions in the queue when the channel closes.
//!
//! Messages are read with one consumer rather than with `basic.get`. A quorum queue treats each `basic.get`
//! as a separate consumer and requeues different consumers' messages in any order.

mod destination;
mod message;

use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicGetOptions, BasicPublishOptions, BasicQosOptions,
    QueueDeclareOptions,
};
use lapin::types::{FieldTable, ShortString};
use lapin::{Channel, Confirmation};
use tokio::time::{Instant, sleep, timeout};

use super::channel_error::is_channel_error;
use super::connection::{LapinConnection, open_confirm_channel};
use crate::outage::{Outage, describe, server_error, with_timeout};
use crate::settings::Settings;

pub use destination::SendBackTo;
pub use message::ParkedMessage;

/// After this long without a delivery, the queue is asked whether it is empty.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for another consumer of the queue to leave. It may be a permanent one.
const REQUEUE_TIMEOUT: Duration = Duration::from_secs(1);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A reader of a parking queue, on its own connection. Messages that were neither sent back nor discarded
/// stay in the queue when it is closed or dropped.
pub struct ParkingQueue {
    broker: LapinConnection,
    queue: ShortString,
    /// The channel on which messages are consumed and acknowledged.
    channel: Channel,
    deliveries: lapin::Consumer,
    /// The channel for resending. It is opened on first use and again after a refusal.
    sending: Option<Channel>,
    waiting: u32,
    /// How many more messages may be read.
    remaining: u16,
    limit: Duration,
}

/// Why a parking queue could not be read, or a message could not be resent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParkingError {
    /// The broker is unavailable. Unacknowledged messages stay in the queue.
    #[error(transparent)]
    Outage(#[from] Outage),
    /// The queue cannot be read.
    #[error("look into queue {queue:?}: {why}")]
    Queue {
        /// The queue's name.
        queue: String,
        /// The cause.
        why: String,
    },
    /// The destination refused this message, which stays parked. Other messages can still be sent.
    #[error("send it to {way}: {why}")]
    Refused {
        /// The destination.
        way: SendBackTo,
        /// The cause.
        why: String,
    },
}

impl ParkingQueue {
    /// Connects and starts reading the first `limit` messages of the queue.
    pub async fn open(settings: &Settings, queue: &str, limit: u16) -> Result<Self, ParkingError> {
        let broker = Box::pin(LapinConnection::connect_any(settings)).await?;
        let refused = |why: String| ParkingError::Queue { queue: queue.to_owned(), why };
        let name =
            ShortString::try_new(queue).map_err(|_| refused("its name has over 255 bytes".to_owned()))?;
        let opening = async {
            let channel = broker.connection.create_channel().await?;
            let waiting = count(&channel, &name).await?;
            // Stop at the current length, because resent messages may be parked again meanwhile. A length of
            // 0 is not trusted: a quorum queue also reports it when its leader is slow to answer.
            let length = u16::try_from(waiting).unwrap_or(u16::MAX);
            let remaining = if length == 0 { limit } else { length.min(limit) };
            channel.basic_qos(remaining, BasicQosOptions::default()).await?;
            let (tag, options) = (ShortString::default(), BasicConsumeOptions::default());
            let deliveries = channel.basic_consume(name.clone(), tag, options, FieldTable::default()).await?;
            Ok((channel, deliveries, waiting, remaining))
        };
        let opened = timeout(settings.confirm_timeout, opening).await;
        let opened = opened
            .map_err(|_| Outage::silent(&format!("look into queue {queue:?}"), settings.confirm_timeout))?;
        let (channel, deliveries, waiting, remaining) =
            opened.map_err(|error: lapin::Error| refused(describe(&error)))?;
        Ok(Self {
            broker,
            queue: name,
            channel,
            deliveries,
            sending: None,
            waiting,
            remaining,
            limit: settings.confirm_timeout,
        })
    }

    /// How many messages waited in the queue when it was opened.
    pub fn waiting(&self) -> u32 {
        self.waiting
    }

    /// Returns the next message, or `None` at the end of the queue or at the limit.
    pub async fn next(&mut self) -> Result<Option<ParkedMessage>, ParkingError> {
        if self.remaining == 0 {
            return Ok(None);
        }
        let delivery = match timeout(IDLE_TIMEOUT, self.deliveries.next()).await {
            Ok(delivery) => delivery,
            // The reply to `basic.get` arrives after any deliveries that were already on their way.
            Err(_) => match self.get().await? {
                Some(delivery) => Some(Ok(delivery)),
                None => match self.deliveries.next().now_or_never() {
                    Some(delivery) => delivery,
                    None => return Ok(None),
                },
            },
        };
        let Some(delivery) = delivery else {
            let why =
                "the broker cancelled the consumer: the queue was deleted, or its node is down".to_owned();
            return Err(ParkingError::Queue { queue: self.queue.to_string(), why });
        };
        self.remaining -= 1;
        Ok(Some(ParkedMessage::of(delivery.map_err(|error| Outage::lost(&self.broker.peer, &error))?)))
    }

    async fn get(&self) -> Result<Option<lapin::message::Delivery>, ParkingError> {
        let request = self.channel.basic_get(self.queue.clone(), BasicGetOptions::default());
        let step = format!("look into queue {:?}", self.queue.as_str());
        let request = async { request.await.map_err(|error| Outage::lost(&self.broker.peer, &error)) };
        Ok(with_timeout(self.limit, &step, request).await?.map(|got| got.delivery))
    }

    /// Resends a message with its original id and properties, and acknowledges the parked copy once the new
    /// one is confirmed and routed. A crash in between leaves both copies.
    ///
    /// # Errors
    ///
    /// The message stays parked, although after an outage it may also have been sent.
    pub async fn send_back(&mut self, message: &ParkedMessage, way: &SendBackTo) -> Result<(), ParkingError> {
        // A refusal may close the channel, so it is kept for reuse only on success.
        let channel = match self.sending.take() {
            Some(channel) => channel,
            None => self.open_sending().await?,
        };
        let refused = |why: String| ParkingError::Refused { way: way.clone(), why };
        let (exchange, routing_key) = match way {
            SendBackTo::Queue(queue) => ("", queue),
            SendBackTo::Exchange { exchange, routing_key } => (exchange.as_str(), routing_key),
        };
        let short = |name: &str| {
            ShortString::try_new(name).map_err(|_| refused(format!("{name:?} has over 255 bytes")))
        };
        let (exchange, routing_key) = (short(exchange)?, short(routing_key)?);
        let options = BasicPublishOptions { mandatory: true, immediate: false };
        let sending = async {
            let properties = message.original_properties();
            channel.basic_publish(exchange, routing_key, options, message.body(), properties).await?.await
        };
        let confirmation = timeout(self.limit, sending).await;
        match confirmation.map_err(|_| Outage::silent(&format!("send it to {way}"), self.limit))? {
            Ok(Confirmation::Ack(None)) => self.sending = Some(channel),
            Ok(Confirmation::Ack(Some(_))) => return Err(refused("no queue took it".to_owned())),
            Ok(Confirmation::Nack(_)) => return Err(refused("the broker refused it".to_owned())),
            Ok(Confirmation::NotRequested) => unreachable!("the channel is in confirm mode"),
            Err(error) if is_channel_error(&error) => {
                return Err(refused(describe(&error) + &user_id_hint(&error, message)));
            }
            Err(error) => return Err(Outage::lost(&self.broker.peer, &error).into()),
        }
        self.acknowledge(message).await
    }

    /// Deletes a message permanently.
    pub async fn discard(&mut self, message: &ParkedMessage) -> Result<(), ParkingError> {
        self.acknowledge(message).await
    }

    async fn open_sending(&self) -> Result<Channel, Outage> {
        let open = open_confirm_channel(self.broker.connection.clone());
        let open = async { open.await.map_err(|error| Outage::lost(&self.broker.peer, &error)) };
        with_timeout(self.limit, "open a channel", open).await
    }

    async fn acknowledge(&self, message: &ParkedMessage) -> Result<(), ParkingError> {
        let ack = self.channel.basic_ack(message.tag(), BasicAckOptions::default());
        let ack = async { ack.await.map_err(|error| Outage::lost(&self.broker.peer, &error)) };
        Ok(with_timeout(self.limit, "acknowledge the parked copy", ack).await?)
    }

    /// Returns all unacknowledged messages to the queue and disconnects.
    ///
    /// # Errors
    ///
    /// The last acknowledgements may not have reached the broker, in which case those messages stay parked.
    pub async fn close(mut self) -> Result<(), ParkingError> {
        let close = self.channel.close(200, ShortString::default());
        let close = async { close.await.map_err(|error| Outage::lost(&self.broker.peer, &error)) };
        let closed = with_timeout(CLOSE_TIMEOUT, "requeue the parked messages", close).await;
        self.broker.close(CLOSE_TIMEOUT).await;
        Ok(closed?)
    }
}

/// Suggests a fix if the broker refused the message because its `user_id` names another user:
/// <https://www.rabbitmq.com/docs/validated-user-id>.
fn user_id_hint(error: &lapin::Error, message: &ParkedMessage) -> String {
    let precondition = server_error(error).filter(|reply| reply.get_id() == 406);
    match (precondition, message.user_id()) {
        (Some(reply), Some(user)) if reply.get_message().as_str().contains("user_id") => format!(
            "; log in as {user:?}, or give the user of this login the tag impersonator (`rabbitmqctl set_user_tags` \
             sets all of its tags)"
        ),
        _ => String::new(),
    }
}

/// Returns the queue's length. Waits briefly for other consumers, because the messages of a previous reader
/// are requeued a moment after it disconnects.
async fn count(channel: &Channel, queue: &ShortString) -> lapin::Result<u32> {
    let end = Instant::now() + REQUEUE_TIMEOUT;
    loop {
        let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
        let declared = channel.queue_declare(queue.clone(), passive, FieldTable::default()).await?;
        if declared.consumer_count() == 0 || Instant::now() >= end {
            return Ok(declared.message_count());
        }
        sleep(Duration::from_millis(20)).await;
    }
}
