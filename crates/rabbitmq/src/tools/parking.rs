//! Lists, resends and discards the messages in a consumer's parking queue.
//!
//! A message is acknowledged only after its copy was confirmed and routed, or when it is discarded.
//!
//! AMQP cannot peek, so reading a message is a delivery. A classic queue simply takes it back. A quorum queue
//! counts the delivery and drops the message at a limit that AMQP does not reveal. Its messages are therefore
//! *refreshed*: replaced by copies, whose count is zero. All of them are, to preserve their order.
//!
//! Messages that have been read stay in memory up to a limit in bytes. Beyond it, the refresh begins while the queue is still being
//! read. If there is to be none, only their content is dropped.

mod destination;
mod error;
mod message;
mod reader;

use lapin::options::BasicPublishOptions;
use lapin::types::ShortString;
use lapin::{Channel, Confirmation};
use tokio::time::timeout;

use super::connection::LapinConnection;
use super::lapin_error::{describe, is_channel_error, reply_code};
use crate::outage::Outage;
use crate::settings::Settings;

pub use destination::SendBackTo;
pub use error::ParkingError;
pub use message::ParkedMessage;
use reader::Reader;

/// Appended to a queue's name to form the name of its parking queue.
pub(super) const PARKED_SUFFIX: &str = ".parked";

/// A reader of a parking queue, on its own connection. Messages that were neither sent back nor discarded
/// stay in the queue. Call [`close`](Self::close) at the end: dropping it costs them a delivery.
pub struct ParkingQueue {
    reader: Reader,
    /// The channel for resending. It is opened on first use and again after a refusal.
    sending: Option<Channel>,
    waiting: u32,
    other_consumers: u32,
    /// The delivery tag of the message that `next` returned last.
    cursor: u64,
    /// How many more messages `next` may return.
    remaining: u16,
    /// How many it has returned that were neither sent back nor discarded.
    kept: usize,
    has_parked_suffix: bool,
}

impl ParkingQueue {
    /// Connects and starts reading the first `limit` messages of the queue.
    pub async fn open(settings: &Settings, queue: &str, limit: u16) -> Result<Self, ParkingError> {
        let broker = Box::pin(LapinConnection::connect_any(settings)).await?;
        let mut reader = Reader::open(broker, queue, settings.confirm_timeout).await?;
        let status = reader.settled_status().await?;
        let (waiting, other_consumers) = (status.message_count(), status.consumer_count());
        reader.is_quorum = reader.probe_quorum().await?;
        if reader.is_quorum {
            reader.check_write_permission().await?;
        }
        // A length of 0 is not trusted: a quorum queue also reports it when its leader is slow to answer.
        let count = if waiting == 0 { limit } else { limit.min(u16::try_from(waiting).unwrap_or(u16::MAX)) };
        let is_empty = reader.fetch(count.into()).await? == 0;
        // These messages may be on their last delivery. Refresh them now, in case this process is interrupted.
        if reader.is_quorum && reader.held().any(ParkedMessage::is_redelivered) {
            reader.refresh().await?;
        }
        Ok(Self {
            reader,
            sending: None,
            waiting,
            other_consumers,
            cursor: 0,
            remaining: if is_empty { 0 } else { count },
            kept: 0,
            has_parked_suffix: queue.ends_with(PARKED_SUFFIX),
        })
    }

    /// A copy has a new exchange and routing key, so a work queue that is read once by mistake is left alone.
    fn needs_refresh(&self) -> bool {
        let reader = &self.reader;
        reader.is_quorum
            && (self.has_parked_suffix
                || reader.is_refreshing()
                || reader.held().any(|message| message.reason().is_some()))
    }

    /// How many messages waited in the queue when it was opened.
    pub fn waiting(&self) -> u32 {
        self.waiting
    }

    /// Whether it is a quorum queue.
    pub fn is_quorum(&self) -> bool {
        self.reader.is_quorum
    }

    /// How many of the messages that `next` has returned were neither sent back nor discarded.
    pub fn kept(&self) -> usize {
        self.kept
    }

    /// Lets `next` return up to `count` messages beyond the limit. Those that were read before and are still in the queue stay
    /// hidden, so they are not returned again.
    pub fn read_more(&mut self, count: u16) {
        self.remaining = count;
    }

    /// Returns the next message, or `None` at the end of the queue or at the limit. It can be sent back or discarded until the
    /// next call.
    pub async fn next(&mut self) -> Result<Option<ParkedMessage>, ParkingError> {
        if self.remaining == 0 {
            return Ok(None);
        }
        if self.unseen().is_none() {
            if self.needs_refresh() {
                if self.reader.is_full() {
                    self.reader.copy_held().await?;
                }
            } else if self.reader.is_full() || self.reader.is_crowded() {
                self.reader.forget_held().await?;
                self.cursor = 0;
            }
            self.reader.fetch(self.remaining.into()).await?;
        }
        let Some(message) = self.unseen().cloned() else { return Ok(None) };
        (self.remaining, self.kept, self.cursor) = (self.remaining - 1, self.kept + 1, message.tag());
        Ok(Some(message))
    }

    fn unseen(&self) -> Option<&ParkedMessage> {
        self.reader.held().find(|message| message.tag() > self.cursor)
    }

    /// Resends a message with its original id and properties, and acknowledges the parked copy once the new
    /// one is confirmed and routed. A crash in between leaves both copies.
    ///
    /// # Errors
    ///
    /// The message stays parked, although after an outage it may also have been sent.
    pub async fn send_back(&mut self, message: &ParkedMessage, way: &SendBackTo) -> Result<(), ParkingError> {
        let (broker, limit) = (&self.reader.broker, self.reader.timeout);
        // A refusal may close the channel, so it is kept for reuse only on success.
        let channel = match self.sending.take() {
            Some(channel) => channel,
            None => broker.confirm_channel_within(limit).await?,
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
            let properties = message.properties_for(way);
            channel.basic_publish(exchange, routing_key, options, message.body(), properties).await?.await
        };
        let confirmation = timeout(limit, sending).await;
        match confirmation.map_err(|_| Outage::silent(&format!("send it to {way}"), limit))? {
            Ok(Confirmation::Ack(None)) => self.sending = Some(channel),
            Ok(Confirmation::Ack(Some(_))) => return Err(refused("no queue took it".to_owned())),
            Ok(Confirmation::Nack(_)) => return Err(refused("the broker refused it".to_owned())),
            Ok(Confirmation::NotRequested) => unreachable!("the channel is in confirm mode"),
            Err(error) if is_channel_error(&error) => {
                return Err(refused(describe(&error) + &user_id_hint(&error, message)));
            }
            Err(error) => return Err(broker.lost(&error).into()),
        }
        self.discard(message).await
    }

    /// Deletes a message permanently.
    pub async fn discard(&mut self, message: &ParkedMessage) -> Result<(), ParkingError> {
        self.kept = self.kept.saturating_sub(1);
        self.reader.acknowledge(message.tag()).await
    }

    /// Returns all unacknowledged messages to the queue and disconnects.
    ///
    /// # Errors
    ///
    /// The last acknowledgements may not have reached the broker, in which case those messages stay parked.
    pub async fn close(mut self) -> Result<(), ParkingError> {
        if self.needs_refresh() {
            self.reader.refresh().await?;
        }
        if self.reader.is_quorum {
            self.reader.wait_until_settled(self.other_consumers).await?;
        }
        self.reader.close().await
    }
}

/// Suggests a fix if the broker refused the message because its `user_id` names another user:
/// <https://www.rabbitmq.com/docs/validated-user-id>.
fn user_id_hint(error: &lapin::Error, message: &ParkedMessage) -> String {
    match message.user_id() {
        Some(user) if reply_code(error) == Some(406) && describe(error).contains("user_id") => format!(
            "; log in as {user:?}, or give the user of this login the tag impersonator (`rabbitmqctl set_user_tags` \
             sets all of its tags)"
        ),
        _ => String::new(),
    }
}
