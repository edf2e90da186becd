//! Publishes messages at a steady rate, however far the consumer is behind, and checks their effects.
//!
//! The aggregates take turns. A message has the type `placed` and the id `AGGREGATE-STEP`. Only odd aggregates carry
//! sequence numbers, so the order of the even ones depends on the loop alone.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::{Message, Publisher, Queue, Value};
use tokio::sync::{Mutex, oneshot};
use tokio::task::JoinSet;
use tokio::time::interval;

use crate::env::{TestEnv, aggregate, message};

pub(crate) struct Traffic {
    source: Arc<Mutex<Source>>,
    sent: Arc<AtomicU32>,
    task: JoinSet<Result<()>>,
    /// Dropping this ends the task between two messages.
    running: Option<oneshot::Sender<()>>,
}

struct Source {
    publisher: Publisher,
    queues: Vec<Queue>,
    /// The latest step of each aggregate.
    steps: HashMap<u32, i64>,
    sent: Arc<AtomicU32>,
}

impl Source {
    async fn send(&mut self, aggregates: u32) -> Result<()> {
        let number = self.sent.fetch_add(1, Relaxed) % aggregates;
        let step = self.steps.entry(number).or_default();
        *step += 1;
        let mut headers = aggregate(&number.to_string());
        if number % 2 == 1 {
            headers.push(("aggregate_seq".to_owned(), Value::Long(*step)));
        }
        let next = Message { headers, ..message(&format!("{number}-{step}")) };
        let queue = &self.queues[number as usize % self.queues.len()];
        self.publisher.publish("", queue.name(), vec![next]).await
    }
}

impl Traffic {
    /// Connects to the broker at `url`. The aggregates will be spread over `queues`.
    pub(crate) async fn connect(url: &str, queues: Vec<Queue>) -> Result<Self> {
        let sent = Arc::default();
        let publisher = Publisher::open(url).await?;
        let source = Source { publisher, queues, steps: HashMap::new(), sent: Arc::clone(&sent) };
        Ok(Self { source: Arc::new(Mutex::new(source)), sent, task: JoinSet::new(), running: None })
    }

    /// Spreads the following messages over other queues.
    pub(crate) async fn route_to(&self, queues: &[Queue]) {
        self.source.lock().await.queues = queues.to_vec();
    }

    /// Sends this many messages at once.
    pub(crate) async fn burst(&self, aggregates: u32, messages: u32) -> Result<()> {
        let mut source = self.source.lock().await;
        for _ in 0..messages {
            source.send(aggregates).await?;
        }
        Ok(())
    }

    /// Keeps sending in the background, in place of any earlier flow.
    pub(crate) async fn flow(&mut self, aggregates: u32, per_second: f64) -> Result<()> {
        self.pause().await?;
        let (running, mut paused) = oneshot::channel();
        self.running = Some(running);
        let source = Arc::clone(&self.source);
        let mut ticks = interval(Duration::from_secs(1).div_f64(per_second));
        self.task.spawn(async move {
            loop {
                tokio::select! {
                    _ = &mut paused => return Ok(()),
                    _ = ticks.tick() => source.lock().await.send(aggregates).await?,
                }
            }
        });
        Ok(())
    }

    /// Ends the flow, and fails if it has broken off earlier.
    pub(crate) async fn pause(&mut self) -> Result<()> {
        self.running = None;
        self.task.join_next().await.transpose()?.unwrap_or(Ok(())).context("publish the traffic")
    }

    pub(crate) fn sent(&self) -> u32 {
        self.sent.load(Relaxed)
    }

    /// A query that is true once each aggregate has reached the step that it has sent by now.
    pub(crate) async fn all_handled_query(&self) -> String {
        let source = self.source.lock().await;
        let ids: Vec<_> = source.steps.iter().map(|(number, step)| format!("{number}-{step}")).collect();
        format!(
            "select count(distinct id) = {} from handled where id = any ('{{{}}}')",
            ids.len(),
            ids.join(",")
        )
    }

    /// Ends the flow, waits for the consumer, and checks that every message has had one effect, in order.
    pub(crate) async fn drain(&mut self, env: &TestEnv) -> Result<()> {
        self.pause().await?;
        let effects = "from handled where type = 'placed'";
        env.wait_until(&format!("select count(distinct id) = {} {effects}", self.sent())).await?;
        env.wait_until("select count(*) = 0 from postrider.inbox_deferred").await?;
        expect_order(env).await
    }
}

/// Checks that the effects so far have no gap, repetition or swap within any aggregate.
pub(crate) async fn expect_order(env: &TestEnv) -> Result<()> {
    let misplaced = "select string_agg(id, ' ' order by position)
        from (select id, position, row_number() over (partition by split_part(id, '-', 1) order by position) as step
              from handled where type = 'placed') as effects
        where split_part(id, '-', 2) <> step::text";
    let misplaced = env.text(misplaced).await?;
    ensure!(misplaced.is_empty(), "these messages were repeated or out of order: {misplaced}");
    Ok(())
}
