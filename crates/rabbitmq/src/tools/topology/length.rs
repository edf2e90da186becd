//! Counts the messages in a consumer's queues, for `postrider verify` and the relay's status.

use std::num::NonZeroU16;
use std::time::Duration;

use futures_util::StreamExt as _;
use tokio::time::{Instant, timeout};

use super::plan::parking_queue;
use super::{Client, NO_LIMIT, Topology, TopologyError, TopologyObject};
use crate::outage::Outage;
use crate::settings::Settings;
use crate::tools::connection::LapinConnection;
use crate::tools::queue_status::{ATTEMPTS, LEADER_TIMEOUT};

/// The queues that [`ready_messages`] counts at the same time, each on a channel of its own.
const CHANNELS: usize = 8;
/// The time after which it gives up one queue.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(4);

/// The ready messages of a queue or of all its partitions. Those that a consumer has not acknowledged yet do not count.
#[derive(Clone, Debug, Default)]
pub struct QueueLength {
    /// The messages in the queue.
    pub messages: u64,
    /// The messages in its parking queue.
    pub parked: u64,
    /// The exchange that chooses a partition, if the queue has partitions.
    pub hash_exchange: Option<String>,
}

/// Returns `None` if there is neither such a queue nor a partition of it. It changes nothing and reads no message.
pub async fn queue_length(settings: &Settings, queue: &str) -> Result<Option<QueueLength>, TopologyError> {
    let broker = Box::pin(LapinConnection::connect_any(settings)).await?;
    let client = Client { broker, settings, delivery_limit: NO_LIMIT };
    let topology = Topology { queue: queue.to_owned(), patterns: Vec::new(), partitions: None, owner: None };
    let result = client.total_length(&topology).await;
    client.broker.close(settings.confirm_timeout).await;
    result
}

/// Counts the ready messages of several queues on one connection. Each is given with the number of its partitions, if it has any.
///
/// A queue's result is `None` if it or one of its partitions does not exist.
pub async fn ready_messages(
    settings: &Settings,
    queues: &[(&str, Option<NonZeroU16>)],
) -> Result<Vec<Result<Option<u64>, TopologyError>>, TopologyError> {
    let broker = Box::pin(LapinConnection::connect_any(settings)).await?;
    let client = Client { broker, settings, delivery_limit: NO_LIMIT };
    let counts = queues.iter().map(|(queue, partitions)| client.ready(queue, *partitions));
    let lengths = futures_util::stream::iter(counts).buffered(CHANNELS).collect().await;
    client.broker.close(QUEUE_TIMEOUT).await;
    Ok(lengths)
}

impl Client<'_> {
    async fn ready(&self, queue: &str, partitions: Option<NonZeroU16>) -> Result<Option<u64>, TopologyError> {
        let topology =
            Topology { queue: queue.to_owned(), patterns: Vec::new(), partitions: None, owner: None };
        let names: Vec<_> = match partitions {
            Some(count) => (0..count.get()).map(|index| topology.partition(index)).collect(),
            None => vec![queue.to_owned()],
        };
        let mut total = 0;
        for name in names {
            let silent = || Outage::silent(&format!("count the messages in queue {name:?}"), QUEUE_TIMEOUT);
            let asked = Instant::now();
            match timeout(QUEUE_TIMEOUT, self.length(&name)).await.map_err(|_| silent())?? {
                None => return Ok(None),
                // A quorum queue whose leader never answers in time is reported as empty.
                Some(0) if asked.elapsed() >= LEADER_TIMEOUT * ATTEMPTS => return Err(silent().into()),
                Some(messages) => total += messages,
            }
        }
        Ok(Some(total))
    }

    async fn total_length(&self, topology: &Topology) -> Result<Option<QueueLength>, TopologyError> {
        let mut total = QueueLength::default();
        if self.add_length(&topology.queue, &mut total).await? {
            return Ok(Some(total));
        }
        let mut partitions = 0;
        while self.add_length(&topology.partition(partitions), &mut total).await? {
            partitions += 1;
        }
        Ok((partitions > 0).then(|| QueueLength { hash_exchange: Some(topology.hash_exchange()), ..total }))
    }

    /// Returns false if the queue does not exist.
    async fn add_length(&self, queue: &str, total: &mut QueueLength) -> Result<bool, TopologyError> {
        let Some(messages) = self.length(queue).await? else { return Ok(false) };
        total.messages += messages;
        total.parked += self.length(&parking_queue(queue)).await?.unwrap_or(0);
        Ok(true)
    }

    async fn length(&self, queue: &str) -> Result<Option<u64>, TopologyError> {
        let object = TopologyObject::Queue { name: queue.to_owned(), parking: None };
        if object.name_problem().is_some() {
            return Ok(None);
        }
        match self.declare(&object, true, self.delivery_limit).await? {
            None => Ok(Some(self.status(queue).await?.message_count().into())),
            Some((404, _)) => Ok(None),
            Some((code, text)) => {
                let fix = if code == 403 {
                    "; the user needs a permission on the queue, such as write"
                } else {
                    ""
                };
                Err(TopologyError::Refused(format!("count the messages in queue {queue:?}: {text}{fix}")))
            }
        }
    }
}
