//! A consumer that records deliveries in arrival order, using a different AMQP client from the relay.
//!
//! The record is exact as long as the consumer's own connection survives, so it can run while the relay or
//! PostgreSQL fails. When its connection is lost, the broker redelivers unacknowledged messages. The oracle
//! ignores redeliveries and could then miss a duplicate published by the relay. Tests that break the broker
//! should therefore call [`drain`] after the fault: the durable queue holds each published copy once, in
//! order.

pub(crate) mod broker;
mod callbacks;
mod publish;
mod queue;

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use amqprs::channel::{
    BasicAckArguments, BasicConsumeArguments, BasicQosArguments, Channel, ConsumerMessage,
};
use anyhow::{Context as _, Result, bail};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::LIMIT;
use crate::oracle::Truth;
use broker::{Broker, with_timeout};

pub use crate::delivery::{Delivery, Position, Properties, Value};
pub use publish::{Message, Publisher, publish};
pub use queue::{Queue, QueueKind};

/// How many deliveries the broker sends ahead of our acknowledgements.
const PREFETCH: u16 = 2000;
/// The delay between reconnection attempts.
const PAUSE: Duration = Duration::from_millis(100);
/// A queue counts as drained when nothing has arrived for this long.
const QUIET: Duration = Duration::from_millis(500);

/// A running consumer. Dropping it stops the background task.
#[derive(Debug)]
pub struct Consumer {
    record: Arc<Record>,
    stop: watch::Sender<bool>,
    task: JoinSet<()>,
}

/// State shared between the consuming task and the test.
#[derive(Debug)]
struct Record {
    arrived: Mutex<Arrived>,
    /// The number of deliveries, updated after they have been recorded.
    count: watch::Sender<usize>,
    /// The number of successful subscriptions.
    sessions: watch::Sender<u32>,
}

#[derive(Debug, Default)]
struct Arrived {
    deliveries: Vec<Delivery>,
    message_ids: HashSet<String>,
    failure: Option<String>,
}

impl Consumer {
    /// Subscribes to `queue`. The consumer reconnects whenever its connection is lost.
    pub async fn start(queue: &Queue) -> Result<Self> {
        let record = Arc::new(Record {
            arrived: Mutex::default(),
            count: watch::Sender::new(0),
            sessions: watch::Sender::new(0),
        });
        let (stop, stopped) = watch::channel(false);
        let mut task = JoinSet::new();
        task.spawn(consume(queue.clone(), Arc::clone(&record), stopped));
        let consumer = Self { record, stop, task };
        let mut sessions = consumer.record.sessions.subscribe();
        let begun = timeout_at(Instant::now() + LIMIT, sessions.wait_for(|count| *count > 0)).await;
        match begun {
            Ok(begun) => _ = begun.context("start the consumer")?,
            Err(_) => bail!("start the consumer: {}", consumer.failure()),
        }
        Ok(consumer)
    }

    /// The number of deliveries, including markers and duplicates.
    pub fn count(&self) -> usize {
        self.record.lock().deliveries.len()
    }

    /// How many different message ids have arrived.
    pub fn distinct(&self) -> usize {
        self.record.lock().message_ids.len()
    }

    /// All deliveries so far.
    pub fn deliveries(&self) -> Vec<Delivery> {
        self.since(0)
    }

    /// The deliveries after the first `seen`.
    pub fn since(&self, seen: usize) -> Vec<Delivery> {
        self.record.lock().deliveries.get(seen..).unwrap_or_default().to_vec()
    }

    /// Waits until `count` distinct message ids have arrived.
    pub async fn wait_distinct(&self, count: usize, limit: Duration) -> Result<()> {
        self.wait(&format!("{count} different messages"), limit, |arrived| arrived.message_ids.len() >= count)
            .await
    }

    /// Waits until `enough` returns true. It is evaluated after each batch of deliveries.
    pub async fn wait_until(
        &self,
        what: &str,
        limit: Duration,
        enough: impl Fn(&[Delivery]) -> bool,
    ) -> Result<()> {
        self.wait(what, limit, |arrived| enough(&arrived.deliveries)).await
    }

    /// Waits until every committed event that is not quarantined has arrived.
    pub async fn wait_all(&self, truth: &Truth, limit: Duration) -> Result<()> {
        let missing = |arrived: &Arrived| {
            truth.awaited().filter(|event| !arrived.message_ids.contains(&event.id)).count()
        };
        let awaited = truth.awaited().count();
        let all = |arrived: &Arrived| arrived.message_ids.len() >= awaited && missing(arrived) == 0;
        let waited = self.wait("every committed event", limit, all).await;
        waited.with_context(|| format!("{} of {awaited} are missing", missing(&self.record.lock())))
    }

    /// Waits until nothing has arrived for `quiet`.
    pub async fn wait_quiet(&self, quiet: Duration, limit: Duration) -> Result<()> {
        let end = Instant::now() + limit;
        let mut count = self.record.count.subscribe();
        while Instant::now() < end {
            count.mark_unchanged();
            match timeout_at(Instant::now() + quiet, count.changed()).await {
                Ok(changed) => changed.context("wait for the consumer to be quiet")?,
                Err(_) => return Ok(()),
            }
        }
        bail!("wait for the consumer to be quiet: still arriving after {limit:?}");
    }

    /// Stops consuming and returns all deliveries.
    pub async fn stop(mut self) -> Result<Vec<Delivery>> {
        self.stop.send_replace(true);
        let ended = timeout_at(Instant::now() + LIMIT, self.task.join_next()).await;
        if let Some(ended) = ended.context("stop the consumer in time")? {
            ended.context("stop the consumer")?;
        }
        Ok(std::mem::take(&mut self.record.lock().deliveries))
    }

    /// Waits for every committed event and for the queue to become idle, then stops.
    ///
    /// Events that are still missing after `limit` are not an error here, because the oracle reports them in
    /// detail.
    pub async fn finish(self, truth: &Truth, limit: Duration) -> Result<Vec<Delivery>> {
        let _ = self.wait_all(truth, limit).await;
        self.wait_quiet(QUIET, limit).await?;
        self.stop().await
    }

    async fn wait(&self, what: &str, limit: Duration, enough: impl Fn(&Arrived) -> bool) -> Result<()> {
        let end = Instant::now() + limit;
        let mut count = self.record.count.subscribe();
        loop {
            count.mark_unchanged();
            if enough(&self.record.lock()) {
                return Ok(());
            }
            if timeout_at(end, count.changed()).await.is_err() {
                let arrived = self.count();
                bail!("wait for {what}: {arrived} deliveries within {limit:?}; {}", self.failure());
            }
        }
    }

    fn failure(&self) -> String {
        self.record.lock().failure.clone().unwrap_or_else(|| "the consumer is connected".to_owned())
    }
}

/// Consumes every message in `queue`.
pub async fn drain(queue: &Queue) -> Result<Vec<Delivery>> {
    let consumer = Consumer::start(queue).await?;
    consumer.wait_quiet(QUIET, Duration::from_secs(600)).await?;
    let mut deliveries = consumer.stop().await?;
    // Deliveries may only have paused. An empty `basic.get` proves that the queue is empty.
    while let Some(delivery) = queue.take().await? {
        deliveries.push(delivery);
    }
    Ok(deliveries)
}

/// Consumes the messages that `queue` has now. Unlike [`drain`], this works with a single active consumer.
pub async fn take_ready(queue: &Queue) -> Result<Vec<Delivery>> {
    // A message without an id marks the end.
    publish(queue.url(), "", queue.name(), vec![Message::default()]).await?;
    let consumer = Consumer::start(queue).await?;
    let is_end = |delivery: &Delivery| delivery.message_id().is_empty();
    crate::eventually("the queue's messages", crate::LIMIT, async || {
        Ok(consumer.deliveries().iter().any(is_end).then_some(()))
    })
    .await?;
    Ok(consumer.stop().await?.into_iter().filter(|delivery| !is_end(delivery)).collect())
}

impl Record {
    fn lock(&self) -> MutexGuard<'_, Arrived> {
        self.arrived.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self, delivery: Delivery) {
        let mut arrived = self.lock();
        if delivery.fault_marker().is_none() && !arrived.message_ids.contains(delivery.message_id()) {
            arrived.message_ids.insert(delivery.message_id().to_owned());
        }
        arrived.deliveries.push(delivery);
    }
}

/// Consumes until stopped, reconnecting after each failure.
async fn consume(queue: Queue, record: Arc<Record>, mut stopped: watch::Receiver<bool>) {
    while !*stopped.borrow_and_update() {
        let failure = match session(&queue, &record, &mut stopped).await {
            Ok(()) => "the broker has ended the connection".to_owned(),
            Err(error) => format!("{error:#}"),
        };
        record.lock().failure = Some(failure);
        if !*stopped.borrow() {
            sleep(PAUSE).await;
        }
    }
}

/// Consumes over one connection until it is lost or we are stopped.
async fn session(queue: &Queue, record: &Record, stopped: &mut watch::Receiver<bool>) -> Result<()> {
    let broker = Broker::open(queue.url()).await?;
    let channel = &broker.channel;
    with_timeout("limit the prefetch", channel.basic_qos(BasicQosArguments::new(0, PREFETCH, false))).await?;
    let arguments = BasicConsumeArguments::new(queue.name(), "testenv").manual_ack(true).finish();
    let (_, mut messages) = with_timeout("consume", channel.basic_consume_rx(arguments)).await?;
    let session = *record.sessions.borrow();
    record.sessions.send_modify(|count| *count += 1);
    record.lock().failure = None;
    loop {
        let message = tokio::select! {
            biased;
            // Checked first, so that a busy queue cannot delay the stop.
            _ = stopped.changed() => break,
            message = messages.recv() => message,
        };
        let Some(message) = message else { return Ok(()) };
        receive(message, &mut messages, channel, session, record).await?;
    }
    broker.close().await
}

/// Records `first` and any buffered messages, then acknowledges them together.
async fn receive(
    first: ConsumerMessage,
    more: &mut mpsc::UnboundedReceiver<ConsumerMessage>,
    channel: &Channel,
    session: u32,
    record: &Record,
) -> Result<()> {
    let mut last_tag = 0;
    let mut next = Some(first);
    while let Some(message) = next {
        let (Some(deliver), Some(properties)) = (message.deliver, message.basic_properties) else {
            bail!("read a delivery: it is not complete");
        };
        last_tag = deliver.delivery_tag();
        let route = (deliver.exchange().clone(), deliver.routing_key().clone(), deliver.redelivered());
        record.write(Delivery::new(route, session, &properties, message.content.unwrap_or_default()));
        next = more.try_recv().ok();
    }
    with_timeout("acknowledge", channel.basic_ack(BasicAckArguments::new(last_tag, true))).await?;
    let count = record.lock().deliveries.len();
    record.count.send_replace(count);
    Ok(())
}
