//! The channel on which a session receives and acknowledges the messages of a queue or of all its partitions.
//!
//! A loop has one channel, also with partitions. It subscribes to each partition with a random `x-priority`, and
//! RabbitMQ moves a partition to the highest priority once its current consumer has acknowledged everything. The
//! replicas therefore need no leader and no shared state.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use futures_util::stream::{self, BoxStream, SelectAll};
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions};
use lapin::protocol::AMQPSoftError;
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{Channel, Connection};
use tokio::time::timeout;

use super::acknowledgements::{Ack, Acks};
use super::partitions::{Partitions, Probe, SET_PARTITIONS, is_reply};
use crate::consumer::errors::BoxError;
use crate::consumer::{REQUEST_TIMEOUT, Settings};

const ONE_YEAR_MS: i64 = 365 * 24 * 3600 * 1000;

/// Counting the consumers delays a shutdown by at most this time.
const COUNT_LIMIT: Duration = Duration::from_secs(5);

/// A queue's deliveries with its index. The last item is `None`, when the broker has cancelled the consumer.
type Deliveries = BoxStream<'static, Option<(usize, lapin::Result<Delivery>)>>;

/// Close the connection before dropping this. lapin otherwise cancels the consumers first, and the next consumer
/// overtakes their unacknowledged messages.
pub(crate) struct Subscription {
    channel: Channel,
    /// The name and the consumer priority of each queue.
    queues: Vec<(String, Option<i32>)>,
    /// The prefetch of each queue.
    prefetch: u16,
    deliveries: SelectAll<Deliveries>,
    pub(crate) acks: Acks,
    pub(crate) acknowledged_anything: bool,
}

impl Subscription {
    /// Checks the partitions and opens the channel. Nothing is delivered before [`Self::start`].
    pub(crate) async fn prepare(
        connection: &Connection,
        settings: &Settings,
        partitions: Option<&Partitions>,
    ) -> Result<Self, BoxError> {
        let (queues, prefetch) = match partitions {
            Some(partitions) => {
                partitions.check(connection, &settings.queue).await?;
                (partitions.ranked(&settings.queue), partitions.prefetch(settings.prefetch))
            }
            None => (vec![(settings.queue.clone(), None)], settings.prefetch),
        };
        Ok(Self {
            channel: connection.create_channel().await?,
            acks: Acks::new(queues.len(), prefetch),
            queues,
            prefetch,
            deliveries: SelectAll::new(),
            acknowledged_anything: false,
        })
    }

    /// Subscribes to the queues.
    pub(crate) async fn start(&mut self, connection: &Connection) -> Result<(), BoxError> {
        let mut arguments = FieldTable::default();
        if self.prefetch > 1 {
            // When its consumer timeout expires, RabbitMQ 4.3 gives only the oldest messages to the next consumer,
            // which then overtakes the others.
            arguments.insert("x-consumer-timeout".into(), AMQPValue::LongLongInt(ONE_YEAR_MS));
        }
        let Err(error) = self.consume(&arguments).await else { return Ok(()) };
        if is_reply(&*error, &AMQPSoftError::PRECONDITIONFAILED) {
            // RabbitMQ 4.3 refuses the argument for a classic queue, and closes the channel.
            self.deliveries.clear();
            self.channel = connection.create_channel().await?;
            return self.consume(&FieldTable::default()).await;
        }
        if is_reply(&*error, &AMQPSoftError::NOTFOUND)
            && let [(queue, None)] = self.queues.as_slice()
            && let Ok(Some(true)) = Probe::new(connection).exists(&format!("{queue}.0")).await
        {
            return Err(
                format!("the queue {queue} does not exist, but {queue}.0 does: {SET_PARTITIONS}").into()
            );
        }
        Err(error)
    }

    async fn consume(&mut self, arguments: &FieldTable) -> Result<(), BoxError> {
        self.channel.basic_qos(self.prefetch, BasicQosOptions::default()).await?;
        for (index, (queue, priority)) in self.queues.iter().enumerate() {
            let mut arguments = arguments.clone();
            if let Some(priority) = priority {
                arguments.insert("x-priority".into(), AMQPValue::LongInt(*priority));
            }
            let (queue, tag) = (ShortString::try_new(queue.as_str())?, ShortString::default());
            let consumer =
                self.channel.basic_consume(queue, tag, BasicConsumeOptions::default(), arguments).await?;
            let deliveries = consumer.map(move |delivery| Some((index, delivery)));
            self.deliveries.push(deliveries.chain(stream::iter([None])).boxed());
        }
        Ok(())
    }

    /// Returns how many loops are subscribed, or `None` if the broker does not tell.
    pub(crate) fn count_consumers<'a>(
        &self,
        connection: &'a Connection,
    ) -> impl Future<Output = Option<u32>> + use<'a> {
        let queue = self.queues[0].0.clone();
        async move { timeout(COUNT_LIMIT, Probe::new(connection).count_consumers(&queue)).await.ok()?.ok() }
    }

    /// Tests whether the broker counts standbys too, by subscribing a second time for a moment. Partitions are quorum
    /// queues with a single active consumer, for which it does not.
    pub(crate) fn counts_all_consumers<'a>(
        &self,
        connection: &'a Connection,
    ) -> impl Future<Output = bool> + use<'a> {
        let (queue, priority) = self.queues[0].clone();
        async move {
            let is_partition = priority.is_some();
            !is_partition
                && matches!(
                    timeout(COUNT_LIMIT, Probe::new(connection).count_as_consumer(&queue)).await,
                    Ok(Ok(2..))
                )
        }
    }

    /// Waits for a delivery from any queue. This is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Delivery, BoxError> {
        let (index, delivery) =
            self.deliveries.next().await.flatten().ok_or("the broker has cancelled the consumer")?;
        let delivery = delivery?;
        self.acks.receive(delivery.delivery_tag, index);
        Ok(delivery)
    }

    /// Acknowledges all settled deliveries.
    pub(crate) async fn flush(&mut self) -> Result<(), BoxError> {
        let acks = self.acks.take();
        if acks.is_empty() {
            return Ok(());
        }
        let channel = &self.channel;
        let frames = acks
            .into_iter()
            .map(|Ack { tag, multiple }| channel.basic_ack(tag, BasicAckOptions { multiple }));
        timeout(REQUEST_TIMEOUT, try_join_all(frames)).await??;
        self.acknowledged_anything = true;
        Ok(())
    }
}
