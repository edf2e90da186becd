//! Measures throughput by polling the queue length, which treats every publisher alike.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lapin::options::QueueDeclareOptions;
use lapin::types::FieldTable;
use lapin::{Channel, Connection, ConnectionProperties};
use tokio::time::{sleep, timeout};

const LIMIT: Duration = Duration::from_secs(20);
/// The polling interval.
const PAUSE: Duration = Duration::from_millis(20);
/// A measurement fails if the queue does not grow for this long.
const STALL: Duration = Duration::from_secs(30);

/// A connection that polls the length of one queue.
pub(super) struct Depth {
    _connection: Connection,
    channel: Channel,
    queue: String,
}

impl Depth {
    pub(super) async fn open(url: &str, queue: &str) -> Result<Self> {
        let open = async {
            let connection = Connection::connect(url, ConnectionProperties::default()).await?;
            let channel = connection.create_channel().await?;
            Ok::<_, lapin::Error>(Self { _connection: connection, channel, queue: queue.to_owned() })
        };
        timeout(LIMIT, open).await.context("connect to the broker in time")?.context("connect to the broker")
    }

    /// How many messages the queue holds.
    pub(super) async fn count(&self) -> Result<u32> {
        let passive = QueueDeclareOptions { passive: true, durable: true, ..QueueDeclareOptions::default() };
        let look = self.channel.queue_declare(self.queue.as_str().into(), passive, FieldTable::default());
        let queue = timeout(LIMIT, look).await.context("inspect the queue in time")?;
        Ok(queue.context("inspect the queue")?.message_count())
    }

    /// How many more messages than `events` the queue holds. Fails if it holds fewer.
    pub(super) async fn duplicates(&self, events: u32) -> Result<u32> {
        let count = self.count().await?;
        count
            .checked_sub(events)
            .with_context(|| format!("validate the run: {count} messages of {events} events"))
    }

    /// Waits for `events` messages and returns messages per second, which excludes the publisher's startup.
    pub(super) async fn fill(&self, events: u32) -> Result<f64> {
        self.fill_since(self.first_arrival().await?, events).await
    }

    /// Waits for a message and returns when the queue was last seen empty.
    pub(super) async fn first_arrival(&self) -> Result<Instant> {
        let started = Instant::now();
        loop {
            let empty_at = Instant::now();
            sleep(PAUSE).await;
            if self.count().await? > 0 {
                return Ok(empty_at);
            }
            ensure!(started.elapsed() < 4 * STALL, "fill the queue: no message has arrived");
        }
    }

    /// Waits for exactly `events` messages and returns messages per second since `began`.
    pub(super) async fn fill_since(&self, began: Instant, events: u32) -> Result<f64> {
        self.reach(events).await?;
        let (took, all) = (began.elapsed(), self.count().await?);
        ensure!(all == events, "fill the queue: {all} messages of {events} events");
        Ok(f64::from(events) / took.as_secs_f64())
    }

    /// Waits until the queue holds at least `events` messages.
    pub(super) async fn reach(&self, events: u32) -> Result<()> {
        self.reach_patiently(events, STALL).await
    }

    /// Like [`Self::reach`], but fails only if the queue does not grow for `stall`.
    pub(super) async fn reach_patiently(&self, events: u32, stall: Duration) -> Result<()> {
        let mut last = (Instant::now(), 0);
        while last.1 < events {
            sleep(PAUSE).await;
            let count = self.count().await?;
            if count > last.1 {
                last = (Instant::now(), count);
            }
            let waited = last.0.elapsed();
            ensure!(waited < stall, "fill the queue: {} of {events}, and no more for {waited:?}", last.1);
        }
        Ok(())
    }
}
