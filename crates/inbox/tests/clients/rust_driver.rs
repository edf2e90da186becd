//! The conformance driver of the Rust consumer, which runs as a task. `loops.rs` describes its behaviour.

use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::TryStreamExt as _;
use lapin::BasicProperties;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions};
use lapin::types::FieldTable;
use postrider_inbox::Inbox;
use postrider_inbox::consumer::{Connect as _, Consumer, Event, Handle, HandleError, Settings, Urls};
use testenv::LIMIT;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::types::Type;
use tokio_postgres::{NoTls, Transaction};

/// The settings that the drivers of all languages take.
pub(crate) struct DriverSettings {
    pub(crate) queue: String,
    pub(crate) database_url: String,
    pub(crate) amqp_url: String,
    pub(crate) prefetch: u16,
    pub(crate) early_wait: Duration,
    /// Runs the benchmark's baseline instead: begin, handle, commit, acknowledge.
    pub(crate) without_inbox: bool,
}

pub(crate) struct RustDriver {
    task: JoinSet<Result<()>>,
    stop: oneshot::Sender<()>,
}

impl RustDriver {
    pub(crate) fn start(driver: DriverSettings) -> Self {
        // Unlike the other loops, this one takes the heartbeat that the broker proposes unless the URL sets one.
        let urls = Urls { broker: driver.amqp_url + "?heartbeat=8", database: driver.database_url };
        let settings = Settings {
            prefetch: driver.prefetch,
            workers: 1,
            attempts: 3,
            check_sequence: true,
            early_wait: driver.early_wait,
            ..Settings::new(driver.queue)
        };
        let (stop, stopped) = oneshot::channel();
        let mut task = JoinSet::new();
        task.spawn(async move {
            if driver.without_inbox {
                return without_inbox(settings, urls).await;
            }
            let consumer = Consumer::new(settings, Inbox::new("report-worker"), urls, Handler);
            consumer.run(async { drop(stopped.await) }).await;
            Ok(())
        });
        Self { task, stop }
    }

    pub(crate) async fn stop(mut self) -> Result<()> {
        drop(self.stop);
        timeout(LIMIT, self.task.join_next()).await?.context("join the consumer")??
    }
}

struct Handler;

impl Handle for Handler {
    async fn handle(&self, event: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
        call_handle(transaction, &event.properties, &event.body).await?;
        match event.event_type.as_str() {
            "poison" => return Err(HandleError::poison("unknown product")),
            "panic" => panic!("not storable: \0"),
            "swallow" => drop(transaction.batch_execute("select 1 / 0").await),
            "rollback" => transaction.batch_execute("rollback").await?,
            _ => {}
        }
        Ok(())
    }
}

async fn call_handle(
    transaction: &Transaction<'_>,
    properties: &BasicProperties,
    body: &[u8],
) -> Result<(), tokio_postgres::Error> {
    let [id, kind] =
        [properties.message_id(), properties.kind()].map(|text| text.as_ref().map(ToString::to_string));
    let tenant =
        properties.headers().as_ref().and_then(|headers| headers.inner().get("tenant")?.as_long_string());
    let tenant = tenant.map(ToString::to_string);
    let query = "select handle($1, $2, $3, $4)";
    transaction
        .query_typed(
            query,
            &[(&id, Type::TEXT), (&kind, Type::TEXT), (&tenant, Type::TEXT), (&body, Type::BYTEA)],
        )
        .await
        .map(drop)
}

async fn without_inbox(settings: Settings, urls: Urls) -> Result<()> {
    let (mut client, connection) = tokio_postgres::connect(&urls.database, NoTls).await?;
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let broker = urls.broker().await.map_err(anyhow::Error::from_boxed)?;
    let channel = broker.create_channel().await?;
    channel.basic_qos(settings.prefetch, BasicQosOptions::default()).await?;
    let options = BasicConsumeOptions::default();
    let mut deliveries =
        channel.basic_consume(settings.queue.into(), "".into(), options, FieldTable::default()).await?;
    while let Some(delivery) = deliveries.try_next().await? {
        let transaction = client.transaction().await?;
        call_handle(&transaction, &delivery.properties, &delivery.data).await?;
        transaction.commit().await?;
        delivery.ack(BasicAckOptions::default()).await?;
    }
    Ok(())
}
