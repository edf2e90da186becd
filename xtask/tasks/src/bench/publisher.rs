//! The baseline for the relay: a separate process that only publishes, using lapin.
//!
//! Like the relay, it uses several channels, waits for a whole window of confirms before sending the next,
//! and limits the number of unconfirmed messages. It loads the outbox table into memory before the
//! measurement starts.

mod message;

use std::future::poll_fn;
use std::io::{Read as _, stdin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions, ExchangeDeclareOptions};
use lapin::types::FieldTable;
use lapin::{Channel, Confirmation, Connection, ConnectionProperties, ExchangeKind, PublisherConfirm};
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};
use xtask::cli::PublisherArgs;

use super::env::EXCHANGE;
use super::pace::{Steady, WARM_UP};
use super::quantile::Latency;
use message::Message;

const LANES: usize = 8;
/// The relay's default for `rabbitmq.lanes` plus `rabbitmq.extra_lanes`.
const LANES_MAX: usize = 32;
const WINDOW: usize = 128;
const LIMIT: Duration = Duration::from_mins(30);
const CONFIRM_LIMIT: Duration = Duration::from_secs(30);

/// Loads the events, prints `ready`, publishes after reading a line from stdin, and exits when stdin closes.
pub(crate) async fn run(arguments: PublisherArgs) -> Result<()> {
    let messages = message::read(&arguments.postgres).await?;
    let open =
        open(&arguments.rabbitmq, (arguments.out.unwrap_or(LANES * WINDOW) / WINDOW).clamp(LANES, LANES_MAX));
    let (_connection, lanes) = timeout(CONFIRM_LIMIT, open).await.context("open the lanes in time")??;
    println!("ready");
    stdin().read_line(&mut String::new()).context("wait for the start signal")?;
    let work = async {
        match arguments.rate.zip(arguments.seconds) {
            None => drain(lanes, messages, arguments.out.unwrap_or(LANES * WINDOW))
                .await
                .map(|()| "done".to_owned()),
            Some((rate, seconds)) => steady(lanes, messages, Steady { rate, seconds, allow_overrun: false })
                .await
                .map(Latency::to_line),
        }
    };
    println!("{}", timeout(LIMIT, work).await.context("publish in time")??);
    stdin().read_to_end(&mut Vec::new()).context("wait for the end").map(drop)
}

/// Opens `count` channels with confirms.
pub(super) async fn open(url: &str, count: usize) -> Result<(Connection, Vec<Channel>)> {
    let connection = Connection::connect(url, ConnectionProperties::default()).await.context("connect")?;
    let mut lanes = Vec::new();
    for _ in 0..count {
        let lane = connection.create_channel().await.context("open a channel")?;
        lane.confirm_select(ConfirmSelectOptions::default()).await.context("ask for confirms")?;
        lanes.push(lane);
    }
    let durable = ExchangeDeclareOptions { durable: true, ..ExchangeDeclareOptions::default() };
    let declare =
        lanes[0].exchange_declare(EXCHANGE.into(), ExchangeKind::Topic, durable, FieldTable::default());
    declare.await.context("declare the exchange")?;
    Ok((connection, lanes))
}

/// Publishes all messages as fast as possible.
async fn drain(mut lanes: Vec<Channel>, messages: Vec<Message>, out: usize) -> Result<()> {
    lanes.truncate(out.max(1));
    let count = lanes.len();
    let messages = Arc::new(messages);
    let next = Arc::new(AtomicUsize::new(0));
    let mut tasks: JoinSet<Result<()>> = JoinSet::new();
    for (number, lane) in lanes.into_iter().enumerate() {
        let window = ((out + number) / count).clamp(1, WINDOW);
        let (messages, next) = (Arc::clone(&messages), Arc::clone(&next));
        tasks.spawn(async move {
            loop {
                let at = next.fetch_add(window, Ordering::Relaxed);
                let Some(rest) = messages.get(at..).filter(|rest| !rest.is_empty()) else { return Ok(()) };
                publish_all(rest.iter().take(window).map(|message| publish(&lane, message))).await?;
            }
        });
    }
    while let Some(ended) = tasks.join_next().await {
        ended.context("run a lane")?.context("publish")?;
    }
    Ok(())
}

/// Publishes a window, and waits for all its confirms.
pub(super) async fn publish_all(
    publishes: impl ExactSizeIterator<Item = impl Future<Output = lapin::Result<PublisherConfirm>>>,
) -> Result<()> {
    let mut publishing = Vec::with_capacity(publishes.len());
    for publish in publishes {
        let mut publish = Box::pin(publish);
        // The first poll enqueues the message in order. Awaiting each write would cost a thread switch per
        // message.
        let begun = poll_fn(|cx| Poll::Ready(publish.as_mut().poll(cx))).await;
        publishing.push((publish, begun));
    }
    let mut confirms = Vec::with_capacity(publishing.len());
    for (publish, begun) in publishing {
        confirms.push(match begun {
            Poll::Ready(confirm) => confirm?,
            Poll::Pending => publish.await?,
        });
    }
    for confirm in confirms {
        accepted(&confirm.await?)?;
    }
    Ok(())
}

/// Publishes at a constant rate and returns the confirm latency.
async fn steady(lanes: Vec<Channel>, mut messages: Vec<Message>, plan: Steady) -> Result<Latency> {
    messages.truncate(plan.events() as usize);
    let began = Instant::now();
    let mut beat = interval(Duration::from_secs(1) / plan.rate);
    let mut tasks = JoinSet::new();
    let mut all = Vec::new();
    for (message, lane) in messages.into_iter().zip(lanes.iter().cycle()) {
        beat.tick().await;
        let sent = Instant::now();
        let confirm = publish(lane, &message).await?;
        tasks.spawn(async move {
            accepted(&confirm.await?)?;
            Ok::<_, anyhow::Error>((sent, sent.elapsed()))
        });
        while let Some(ended) = tasks.try_join_next() {
            all.push(ended.context("await a confirm")??);
        }
    }
    while let Some(ended) = tasks.join_next().await {
        all.push(ended.context("await a confirm")??);
    }
    let counted = all.iter().filter(|(sent, _)| sent.duration_since(began) >= WARM_UP);
    Latency::of(counted.map(|(_, took)| *took).collect())
}

async fn publish(lane: &Channel, message: &Message) -> lapin::Result<PublisherConfirm> {
    let options = BasicPublishOptions { mandatory: true, immediate: false };
    let properties = message.properties();
    lane.basic_publish(EXCHANGE.into(), message.routing_key().into(), options, &message.body, properties)
        .await
}

fn accepted(confirmation: &Confirmation) -> Result<()> {
    ensure!(matches!(confirmation, Confirmation::Ack(None)), "have a message confirmed: {confirmation:?}");
    Ok(())
}
