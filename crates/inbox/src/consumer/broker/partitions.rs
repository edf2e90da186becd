//! The queues of `postrider queue declare --partitions`, which RabbitMQ spreads over the replicas of a consumer.

use std::sync::Once;

use lapin::options::{BasicConsumeOptions, BasicQosOptions, QueueDeclareOptions};
use lapin::protocol::AMQPSoftError;
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{Channel, Connection, ErrorKind};

use crate::consumer::errors::BoxError;

/// A smaller prefetch would make a busy partition wait for the broker after each message.
const SMALLEST_PREFETCH: u16 = 4;

pub(crate) const SET_PARTITIONS: &str =
    "set partitions to the number that was given to `postrider queue declare --partitions`";

#[derive(Debug)]
pub(crate) struct Partitions {
    count: u16,
    version_warning: Once,
    permission_warning: Once,
}

impl Partitions {
    pub(crate) fn new(count: u16) -> Self {
        Self { count, version_warning: Once::new(), permission_warning: Once::new() }
    }

    /// Returns each subscription's share of the consumer's prefetch.
    pub(crate) fn prefetch(&self, total: u16) -> u16 {
        total.div_ceil(self.count).max(SMALLEST_PREFETCH)
    }

    /// Returns the name and the consumer priority of each partition. Every replica ranks them in its own random order,
    /// so each has the highest priority for a similar share. The remainder breaks ties between equal ranks.
    pub(crate) fn ranked(&self, queue: &str) -> Vec<(String, Option<i32>)> {
        let mut names: Vec<_> = (0..self.count).map(|index| format!("{queue}.{index}")).collect();
        fastrand::shuffle(&mut names);
        (0..).zip(names).map(|(rank, name)| (name, Some(1000 * rank + fastrand::i32(0..1000)))).collect()
    }

    pub(crate) fn warn_if_unbalanced(&self, queue: &str, server_version: Option<&str>) {
        if server_version.is_some_and(|version| version.starts_with("3.")) {
            self.version_warning.call_once(|| {
                tracing::warn!(
                    queue,
                    "RabbitMQ 3 does not balance partitions: the first replica reads all of them, and the others \
                     stand by. Balancing needs RabbitMQ 4.0 or later."
                );
            });
        }
    }

    /// Checks that exactly these partitions exist. A subscription that fails halfway would count as a delivery of the
    /// other partitions' messages, so each of them is checked.
    pub(crate) async fn check(&self, connection: &Connection, queue: &str) -> Result<(), BoxError> {
        let (count, mut probe) = (self.count, Probe::new(connection));
        for index in (0..=count).rev() {
            let name = format!("{queue}.{index}");
            let finding = match probe.exists(&name).await? {
                Some(true) if index == count => "exists too",
                Some(false) if index < count => "does not exist",
                Some(_) => continue,
                None => {
                    self.permission_warning.call_once(|| {
                        tracing::warn!(
                            queue,
                            "the number of partitions cannot be checked, because RabbitMQ refuses to say whether \
                             {name} exists: grant the read permission on that name, or on some versions configure"
                        );
                    });
                    continue;
                }
            };
            return Err(
                format!("partitions is {count}, but the queue {name} {finding}: {SET_PARTITIONS}").into()
            );
        }
        Ok(())
    }
}

/// Looks for queues on a spare channel, because the broker closes the channel if a queue is missing.
pub(crate) struct Probe<'a> {
    connection: &'a Connection,
    channel: Option<Channel>,
}

impl<'a> Probe<'a> {
    pub(crate) fn new(connection: &'a Connection) -> Self {
        Self { connection, channel: None }
    }

    /// Returns `None` if the user lacks the permission to ask.
    pub(crate) async fn exists(&mut self, queue: &str) -> Result<Option<bool>, BoxError> {
        match self.count_consumers(queue).await {
            Ok(_) => Ok(Some(true)),
            Err(error) if is_reply(&*error, &AMQPSoftError::NOTFOUND) => Ok(Some(false)),
            Err(error) if is_reply(&*error, &AMQPSoftError::ACCESSREFUSED) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn count_consumers(&mut self, queue: &str) -> Result<u32, BoxError> {
        let channel = match self.channel.take() {
            Some(channel) => channel,
            None => self.connection.create_channel().await?,
        };
        let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
        let answer =
            channel.queue_declare(ShortString::try_new(queue)?, passive, FieldTable::default()).await?;
        self.channel = Some(channel);
        Ok(answer.consumer_count())
    }

    /// Counts the consumers while this channel is one of them. It has a low priority, so that it gets no message while
    /// another consumer has room.
    pub(crate) async fn count_as_consumer(mut self, queue: &str) -> Result<u32, BoxError> {
        let channel = self.channel.insert(self.connection.create_channel().await?).clone();
        channel.basic_qos(1, BasicQosOptions::default()).await?;
        let mut arguments = FieldTable::default();
        arguments.insert("x-priority".into(), AMQPValue::LongInt(-1));
        let (name, tag) = (ShortString::try_new(queue)?, ShortString::default());
        let _consumer = channel.basic_consume(name, tag, BasicConsumeOptions::default(), arguments).await?;
        let count = self.count_consumers(queue).await?;
        channel.close(200, ShortString::default()).await?;
        Ok(count)
    }
}

/// Whether the broker has closed a channel with this reply code.
pub(crate) fn is_reply(error: &(dyn std::error::Error + 'static), code: &AMQPSoftError) -> bool {
    let kind = error.downcast_ref().map(lapin::Error::kind);
    matches!(kind, Some(ErrorKind::ProtocolError(reply)) if reply.get_id() == code.get_id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_share_the_prefetch_down_to_a_minimum() {
        assert_eq!([1, 12, 100].map(|count| Partitions::new(count).prefetch(64)), [64, 6, 4]);
    }

    #[test]
    fn each_partition_has_a_rank_of_its_own() {
        let (mut names, priorities): (Vec<_>, Vec<_>) =
            Partitions::new(3).ranked("billing").into_iter().unzip();
        names.sort();
        assert_eq!(names, ["billing.0", "billing.1", "billing.2"]);
        assert!(priorities.into_iter().flatten().map(|priority| priority / 1000).eq(0..3));
    }
}
