//! Holds the first messages of a queue unacknowledged, and replaces messages by fresh copies.
//!
//! AMQP limits deliveries only by their number, so each consumer asks for a few messages and is then cancelled. `basic.get` would
//! spoil the order, because a quorum queue treats each call as a consumer and requeues messages by consumer. It takes up to 32
//! consumers in the order of their tags, so the tags ascend, and further consumers get another channel.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicGetOptions, BasicPublishOptions,
    BasicQosOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Channel, Confirmation};
use tokio::time::{Instant, sleep, timeout};

use super::error::ParkingError;
use super::message::ParkedMessage;
use crate::outage::Outage;
use crate::tools::connection::LapinConnection;
use crate::tools::lapin_error::{describe, is_channel_error, reply_code};
use crate::tools::queue_status::{LEADER_TIMEOUT, queue_status};

/// After this long without a delivery, the queue is asked whether it is empty.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for another consumer of the queue to leave. It may be a permanent one.
const REQUEUE_TIMEOUT: Duration = Duration::from_secs(1);
/// How many messages are requested at a time. Their sizes are unknown until they arrive, so the maximum bounds the memory if
/// large messages follow small ones. Each step costs a quorum queue two commits.
const STEP_MIN: u16 = 4;
const STEP_MAX: u16 = 32;
/// Within those bounds, a step has this size if no message is larger than the earlier ones.
const STEP_BYTES: usize = 1 << 20;
/// No further messages are requested once the held ones take this much memory.
const HELD_BYTES: usize = 16 << 20;
/// How many consumers of one channel may leave messages to be requeued.
const CONSUMERS_MAX: usize = 28;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Reader {
    pub(super) broker: LapinConnection,
    channel: Channel,
    queue: ShortString,
    pub(super) is_quorum: bool,
    /// Unacknowledged messages by delivery tag, which is their order in the queue.
    held: BTreeMap<u64, ParkedMessage>,
    /// Their size, without those whose copies the queue has refused.
    held_bytes: usize,
    /// The size of the largest body so far, or 0 before the first.
    largest_bytes: usize,
    /// Whether `channel` has further unacknowledged messages, whose content was dropped.
    has_forgotten: bool,
    /// Earlier channels that have such messages.
    retired: Vec<Channel>,
    /// The number of consumers so far, and of those that may have unacknowledged messages on `channel`.
    consumers: u64,
    unsettled_consumers: usize,
    /// During a refresh, the number of messages in the queue that precede the first copy.
    unread_originals: Option<usize>,
    /// The timeout of each request.
    pub(super) timeout: Duration,
}

impl Reader {
    pub(super) async fn open(
        broker: LapinConnection,
        queue: &str,
        limit: Duration,
    ) -> Result<Self, ParkingError> {
        let queue = ShortString::try_new(queue).map_err(|_| ParkingError::Queue {
            queue: queue.to_owned(),
            why: "its name has over 255 bytes".to_owned(),
        })?;
        let channel = broker.confirm_channel_within(limit).await?;
        Ok(Self {
            broker,
            channel,
            queue,
            is_quorum: false,
            held: BTreeMap::new(),
            held_bytes: 0,
            largest_bytes: 0,
            has_forgotten: false,
            retired: Vec::new(),
            consumers: 0,
            unsettled_consumers: 0,
            unread_originals: None,
            timeout: limit,
        })
    }

    pub(super) fn held(&self) -> impl Iterator<Item = &ParkedMessage> {
        self.held.values()
    }

    /// Whether the held messages must be copied or forgotten before more are read.
    pub(super) fn is_full(&self) -> bool {
        self.held_bytes >= HELD_BYTES
    }

    /// Whether the channel has so many consumers that their messages could be requeued out of order.
    pub(super) fn is_crowded(&self) -> bool {
        self.is_quorum && self.unsettled_consumers >= CONSUMERS_MAX && !self.is_settled()
    }

    fn is_settled(&self) -> bool {
        self.held.is_empty() && !self.has_forgotten
    }

    /// Whether some messages have been moved to the tail, so that only [`refresh`](Self::refresh) restores the order.
    pub(super) fn is_refreshing(&self) -> bool {
        self.unread_originals.is_some()
    }

    /// Returns the queue's length and its number of consumers. Waits briefly for other consumers, because the messages of a
    /// previous reader are requeued a moment after it disconnects.
    pub(super) async fn settled_status(&self) -> Result<lapin::Queue, ParkingError> {
        let deadline = Instant::now() + REQUEUE_TIMEOUT;
        loop {
            let status = self.status().await?;
            if status.consumer_count() == 0 || Instant::now() >= deadline {
                return Ok(status);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Finds the queue's type without reading a message. AMQP has no request for that, but RabbitMQ names the type
    /// when it rejects a consumer argument that only streams support.
    pub(super) async fn probe_quorum(&self) -> Result<bool, ParkingError> {
        let mut arguments = FieldTable::default();
        arguments.insert("x-stream-offset".into(), AMQPValue::LongString("next".into()));
        self.request(async {
            let channel = self.broker.connection.create_channel().await?;
            let (tag, options) = (ShortString::default(), BasicConsumeOptions::default());
            match channel.basic_consume(self.queue.clone(), tag, options, arguments).await {
                // A long queue name truncates the reply. Treating a classic queue as a quorum queue is safe.
                Err(error) if reply_code(&error) == Some(406) => {
                    Ok(!describe(&error).ends_with("rabbit_classic_queue"))
                }
                Err(error) => Err(error),
                Ok(_consumer) => channel.close(200, ShortString::default()).await.map(|()| false),
            }
        })
        .await
    }

    /// Checks that [`refresh`](Self::refresh) is permitted, by publishing with a routing key that matches no queue.
    pub(super) async fn check_write_permission(&self) -> Result<(), ParkingError> {
        let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
        let probe =
            async { self.channel.basic_publish("".into(), "".into(), options, &[], properties).await?.await };
        match self.request(probe).await {
            Err(ParkingError::Queue { why, .. }) => Err(self.error(format!(
                "{why}; reading a quorum queue safely requires republishing its messages, so grant this user \
                 write permission on amq.default"
            ))),
            result => result.map(drop),
        }
    }

    /// Reads a few messages, but at most `wanted`, and returns their number. It is 0 if the queue is empty, or has only copies.
    pub(super) async fn fetch(&mut self, wanted: usize) -> Result<usize, ParkingError> {
        let wanted = wanted.min(self.unread_originals.unwrap_or(usize::MAX));
        let count = u16::try_from(wanted).unwrap_or(u16::MAX).min(step(self.largest_bytes));
        let before = self.held.len();
        // A prefetch count of 0 would mean no limit.
        if count == 0 {
            return Ok(0);
        }
        self.consumers += 1;
        self.unsettled_consumers = if self.is_settled() { 1 } else { self.unsettled_consumers + 1 };
        self.request(self.channel.basic_qos(count, BasicQosOptions::default())).await?;
        let (tag, options) = (format!("parked-{:020}", self.consumers), BasicConsumeOptions::default());
        let consume =
            self.channel.basic_consume(self.queue.clone(), tag.into(), options, FieldTable::default());
        let mut consumer = self.request(consume).await?;
        for _ in 0..count {
            let Some(delivery) = self.receive(&mut consumer).await? else { break };
            self.hold(delivery);
        }
        self.request(self.channel.basic_cancel(consumer.tag(), BasicCancelOptions::default())).await?;
        while let Some(Some(Ok(delivery))) = consumer.next().now_or_never() {
            self.hold(delivery);
        }
        Ok(self.held.len() - before)
    }

    fn hold(&mut self, delivery: Delivery) {
        let message = ParkedMessage::of(delivery);
        self.held_bytes += message.size();
        self.largest_bytes = self.largest_bytes.max(message.body().len().max(1));
        self.held.insert(message.tag(), message);
        self.unread_originals = self.unread_originals.map(|unread| unread.saturating_sub(1));
    }

    /// Returns the next delivery, or `None` if the queue is empty.
    async fn receive(&self, consumer: &mut lapin::Consumer) -> Result<Option<Delivery>, ParkingError> {
        let deadline = Instant::now() + self.timeout;
        let next = loop {
            if let Ok(next) = timeout(IDLE_TIMEOUT, consumer.next()).await {
                break next;
            }
            // On a queue that is only slow, `basic.get` would take a message out of turn.
            if self.status().await?.message_count() > 0 {
                if Instant::now() < deadline {
                    continue;
                }
                return Err(self
                    .error("it has messages but delivers none; another consumer may be active".to_owned()));
            }
            let get = self.channel.basic_get(self.queue.clone(), BasicGetOptions::default());
            if let Some(message) = self.request(get).await? {
                return Ok(Some(message.delivery));
            }
            // The reply to `basic.get` arrives after any deliveries that were already on their way.
            let Some(next) = consumer.next().now_or_never() else { return Ok(None) };
            break next;
        };
        let why = "the broker cancelled the consumer: the queue was deleted, or its node is down";
        let delivery = next.ok_or_else(|| self.error(why.to_owned()))?;
        Ok(Some(delivery.map_err(|error| self.broker.lost(&error))?))
    }

    pub(super) async fn acknowledge(&mut self, tag: u64) -> Result<(), ParkingError> {
        self.request(self.channel.basic_ack(tag, BasicAckOptions::default())).await?;
        let size = self.held.remove(&tag).map_or(0, |message| message.size());
        self.held_bytes = self.held_bytes.saturating_sub(size);
        Ok(())
    }

    /// Drops the content of the held messages, which return to the queue at the end. Delivery tags can then start again.
    pub(super) async fn forget_held(&mut self) -> Result<(), ParkingError> {
        self.has_forgotten |= !std::mem::take(&mut self.held).is_empty();
        self.held_bytes = 0;
        if self.is_crowded() {
            let channel = self.broker.confirm_channel_within(self.timeout).await?;
            self.retired.push(std::mem::replace(&mut self.channel, channel));
            self.has_forgotten = false;
        }
        Ok(())
    }

    /// Begins a refresh with the held messages. Those whose copies the queue refuses stay held.
    pub(super) async fn copy_held(&mut self) -> Result<(), ParkingError> {
        if !self.is_refreshing() {
            self.unread_originals = Some(self.status().await?.message_count() as usize);
        }
        self.copy(self.held.len()).await.map(drop)
    }

    /// Moves the held messages, and then all others, to the tail of the queue. This resets their delivery counts
    /// and leaves them in their original order.
    ///
    /// Unacknowledged messages do not count towards a length limit. If the queue refuses copies, holding more
    /// messages therefore makes room. In the end those are the first copies, which stay held.
    pub(super) async fn refresh(&mut self) -> Result<(), ParkingError> {
        let unread = match self.unread_originals.take() {
            Some(unread) => unread,
            None if self.held.is_empty() => return Ok(()),
            None => self.status().await?.message_count() as usize,
        };
        let mut originals = self.held.len() + unread;
        loop {
            let copied = self.copy(originals).await?;
            originals -= copied;
            if originals == 0 {
                return Ok(());
            }
            let (held, ready) = (self.held.len(), self.status().await?.message_count() as usize);
            let unread = originals.saturating_sub(held);
            let end = held + ready.min(if unread > 0 { unread } else { originals });
            while !self.is_full() && self.fetch(end.saturating_sub(self.held.len())).await? > 0 {}
            if self.held.is_empty() {
                return Ok(());
            }
            if copied == 0 && self.held.len() == held {
                return Err(self.copy_error("the queue refuses messages although it is empty"));
            }
        }
    }

    async fn copy(&mut self, count: usize) -> Result<usize, ParkingError> {
        let copied = self.republish(count).await.map_err(|error| match error {
            ParkingError::Queue { why, .. } => self.copy_error(&why),
            other => other,
        })?;
        self.held_bytes = 0;
        Ok(copied)
    }

    /// Publishes copies of the first `count` held messages. Acknowledges those whose copy is confirmed, and returns
    /// their number.
    async fn republish(&mut self, count: usize) -> Result<usize, ParkingError> {
        // A queue that was full goes on refusing the channels that filled it until it is well below its limit.
        let channel = self.request(self.broker.confirm_channel()).await?;
        let options = BasicPublishOptions { mandatory: true, immediate: false };
        let mut confirms = Vec::new();
        for message in self.held.values().take(count) {
            let (queue, properties) = (self.queue.clone(), message.refreshed_properties());
            let publish = channel.basic_publish("".into(), queue, options, message.body(), properties);
            confirms.push((message.tag(), self.request(publish).await?));
        }
        let mut copied = 0;
        for (tag, confirm) in confirms {
            // lapin may attach a return to the wrong confirm, but a return means that the queue itself is gone.
            if self.request(confirm).await? == Confirmation::Ack(None) {
                self.acknowledge(tag).await?;
                copied += 1;
            }
        }
        self.request(channel.close(200, ShortString::default())).await?;
        Ok(copied)
    }

    fn copy_error(&self, why: &str) -> ParkingError {
        self.error(format!(
            "{why}; {} of the messages could not be copied, so this read counts towards the delivery limit: fix the \
             cause before reading the queue again",
            self.held.len()
        ))
    }

    /// Waits until a quorum queue has applied the acknowledgements, provided that no message is still held.
    ///
    /// A channel that has many commands in flight to a quorum queue holds further acknowledgements back, and loses them if
    /// it is closed. The queue counts a cancelled consumer until all of its messages are settled, so this waits until only
    /// the `others` remain.
    pub(super) async fn wait_until_settled(&self, others: u32) -> Result<(), ParkingError> {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while self.is_settled() && self.retired.is_empty() && Instant::now() < deadline {
            let asked = Instant::now();
            if self.declare_passively().await?.consumer_count() <= others && asked.elapsed() < LEADER_TIMEOUT
            {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Closes the channels, which requeues the unacknowledged messages, and then the connection.
    pub(super) async fn close(&self) -> Result<(), ParkingError> {
        let mut closed = Ok(());
        for channel in &self.retired {
            closed = closed.and(self.request(channel.close(200, ShortString::default())).await);
            // The queue learns of the end of a channel only after the reply.
            sleep(POLL_INTERVAL).await;
        }
        let closed = closed.and(self.request(self.channel.close(200, ShortString::default())).await);
        self.broker.close(CLOSE_TIMEOUT).await;
        closed
    }

    /// Returns the queue's length and number of consumers.
    async fn status(&self) -> Result<lapin::Queue, ParkingError> {
        queue_status(|| self.declare_passively()).await
    }

    async fn declare_passively(&self) -> Result<lapin::Queue, ParkingError> {
        let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
        self.request(self.channel.queue_declare(self.queue.clone(), passive, FieldTable::default())).await
    }

    /// Awaits a request with a timeout and classifies its error.
    async fn request<T>(&self, request: impl Future<Output = lapin::Result<T>>) -> Result<T, ParkingError> {
        match timeout(self.timeout, request).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(error)) if is_channel_error(&error) => Err(self.error(describe(&error))),
            Ok(Err(error)) => Err(self.broker.lost(&error).into()),
            Err(_) => {
                Err(Outage::silent(&format!("look into queue {:?}", self.queue.as_str()), self.timeout)
                    .into())
            }
        }
    }

    fn error(&self, why: String) -> ParkingError {
        ParkingError::Queue { queue: self.queue.to_string(), why }
    }
}

/// How many messages to request next, given the size of the largest body so far.
fn step(largest_bytes: usize) -> u16 {
    let fitting = STEP_BYTES.checked_div(largest_bytes).unwrap_or(0);
    u16::try_from(fitting).unwrap_or(u16::MAX).clamp(STEP_MIN, STEP_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_long_only_while_all_messages_have_been_small() {
        assert_eq!([0, 1, 32 << 10, 128 << 10, 16 << 20].map(step), [4, 32, 32, 8, 4]);
    }
}
