//! Builders for messages and queues, and waits with timeouts.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures_util::StreamExt as _;
use lapin::options::{
    BasicCancelOptions, BasicConsumeOptions, BasicGetOptions, ExchangeDeclareOptions, QueueBindOptions,
    QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable, LongString};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties, ExchangeKind};
use postrider_rabbitmq::{Backoff, Endpoint, Event, Outage, OutageKind, Publisher, Settings, State};
use postrider_relay::quarantine::StoredMessage;
use postrider_relay::{BrokerLimits, Lsn, Message, Position, PublishResult, Window, WindowId};
use tokio::time::timeout;

pub(crate) use testenv::LIMIT;

pub(crate) fn settings(url: &str, exchange: &str) -> Result<Settings> {
    let mut settings = Settings::new(vec![Endpoint::parse(url)?]);
    exchange.clone_into(&mut settings.exchange);
    // A broker on a busy machine is slow. Tests of the timeout set a shorter one.
    settings.confirm_timeout = LIMIT;
    settings.backoff =
        Backoff { first: Duration::from_millis(50), max: Duration::from_millis(500), ..Backoff::default() };
    Ok(settings)
}

pub(crate) fn assert_outage(outage: &Outage, kind: OutageKind, phrases: &[&str]) {
    assert_eq!(outage.kind, kind, "{outage}");
    for phrase in phrases {
        assert!(outage.reason.contains(phrase), "{phrase:?} is not in {outage}");
    }
}

/// Waits for the next event.
pub(crate) async fn next(publisher: &mut Publisher) -> Result<Event> {
    timeout(LIMIT, publisher.next()).await.context("wait for a publisher event")
}

pub(crate) async fn ready(publisher: &mut Publisher) -> Result<BrokerLimits> {
    match next(publisher).await? {
        Event::State(State::Ready { limits, .. }) => Ok(limits),
        other => bail!("expected ready, got {other:?}"),
    }
}

pub(crate) async fn down(publisher: &mut Publisher) -> Result<Outage> {
    match next(publisher).await? {
        Event::State(State::Down(outage)) => Ok(outage),
        other => bail!("expected an outage, got {other:?}"),
    }
}

pub(crate) async fn answer(publisher: &mut Publisher) -> Result<PublishResult> {
    match next(publisher).await? {
        Event::Answer(answer) => Ok(answer),
        Event::State(state) => bail!("expected an answer, got {state:?}"),
    }
}

/// Builds a message whose id and position are derived from `number`.
pub(crate) fn message(number: u32, exchange: &str, routing_key: &str) -> Message {
    message_with(number, exchange, routing_key, |_| {})
}

/// Like [`message`], with `change` applied.
pub(crate) fn message_with(
    number: u32,
    exchange: &str,
    routing_key: &str,
    change: impl FnOnce(&mut StoredMessage),
) -> Message {
    let mut stored = StoredMessage {
        exchange: Some(exchange.into()),
        routing_key: Some(routing_key.into()),
        message_id: Some(number.to_string().into()),
        event_type: Some("placed".into()),
        content_type: Some("application/json".into()),
        timestamp_s: Some(1_700_000_000),
        body: Some(Bytes::from(format!("{{\"number\":{number}}}"))),
        ..StoredMessage::default()
    };
    change(&mut stored);
    let position = Position { commit_lsn: Lsn(0x1_0000_0000 + u64::from(number / 7)), index: number % 7 };
    stored.complete(position, usize::MAX).expect("the message is valid")
}

pub(crate) fn window(id: u64, messages: impl IntoIterator<Item = Message>) -> Window {
    Window { id: WindowId(id), messages: messages.into_iter().collect(), predecessor: None }
}

/// A separate connection for declaring and reading queues.
pub(crate) struct TestClient {
    pub(crate) connection: Connection,
    pub(crate) channel: Channel,
}

impl TestClient {
    pub(crate) async fn open(url: &str) -> Result<Self> {
        let connection = timeout(LIMIT, Connection::connect(url, ConnectionProperties::default()))
            .await
            .context("connect in time")??;
        let channel = connection.create_channel().await?;
        Ok(Self { connection, channel })
    }

    pub(crate) async fn exchange(&self, name: &str) -> Result<()> {
        let options = ExchangeDeclareOptions { durable: true, ..Default::default() };
        self.channel
            .exchange_declare(name.into(), ExchangeKind::Topic, options, FieldTable::default())
            .await?;
        Ok(())
    }

    /// Declares a durable queue bound to `NAME.#`.
    pub(crate) async fn queue(
        &self,
        exchange: &str,
        name: &str,
        arguments: &[(&str, AMQPValue)],
    ) -> Result<()> {
        let mut table = FieldTable::default();
        for (key, value) in arguments {
            table.insert((*key).into(), value.clone());
        }
        let options = QueueDeclareOptions { durable: true, ..Default::default() };
        self.channel.queue_declare(name.into(), options, table).await?;
        self.bind(exchange, name).await
    }

    /// Declares a transient queue, which confirms without waiting for the disk.
    pub(crate) async fn transient_queue(&self, exchange: &str, name: &str) -> Result<()> {
        let options = QueueDeclareOptions { exclusive: true, ..Default::default() };
        self.channel.queue_declare(name.into(), options, FieldTable::default()).await?;
        self.bind(exchange, name).await
    }

    async fn bind(&self, exchange: &str, queue: &str) -> Result<()> {
        let (key, options) = (format!("{queue}.#"), QueueBindOptions::default());
        self.channel
            .queue_bind(queue.into(), exchange.into(), key.into(), options, FieldTable::default())
            .await?;
        Ok(())
    }

    /// Empties a queue and returns its message ids in order.
    pub(crate) async fn take_all(&self, queue: &str) -> Result<Vec<String>> {
        let mut ids = Vec::new();
        let id = |properties: &BasicProperties| {
            let id = properties.message_id().clone().context("a message has an id")?;
            anyhow::Ok(id.to_string())
        };
        // `basic.get` waits for a leader election, but is too slow for many messages, so a consumer reads the
        // rest.
        while let Some(first) = self.channel.basic_get(queue.into(), BasicGetOptions { no_ack: true }).await?
        {
            ids.push(id(&first.properties)?);
            let options = QueueDeclareOptions { passive: true, ..Default::default() };
            let left = self.channel.queue_declare(queue.into(), options, FieldTable::default()).await?;
            let options = BasicConsumeOptions { no_ack: true, ..Default::default() };
            let consumer =
                self.channel.basic_consume(queue.into(), "rest".into(), options, FieldTable::default());
            let mut consumer = consumer.await?;
            for _ in 0..left.message_count() {
                let next = timeout(LIMIT, consumer.next()).await.context("receive what is left")?;
                ids.push(id(&next.context("receive what is left")??.properties)?);
            }
            self.channel.basic_cancel("rest".into(), BasicCancelOptions::default()).await?;
            ensure!(consumer.next().await.is_none(), "{queue} has more messages than it reported");
        }
        Ok(ids)
    }
}

pub(crate) fn text(value: &str) -> AMQPValue {
    AMQPValue::LongString(LongString::from(value))
}
