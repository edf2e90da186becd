//! The Rust consumers of the benchmark. They run as processes, so that their CPU time can be told from the benchmark's.

use std::env::var;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::StreamExt as _;
use futures_util::future::try_join;
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions};
use lapin::types::{FieldTable, ShortString};
use lapin::{Connection, ConnectionProperties};
use tokio::time::timeout;
use tokio_postgres::{Client, NoTls, Statement};

use crate::rust_driver::{DriverSettings, RustDriver, call_handle};

/// The argument with which the benchmark runs [`run_driver`].
pub(crate) const DRIVER: &str = "--rust-driver";
/// The argument with which the benchmark runs [`run_handwritten`].
pub(crate) const HANDWRITTEN: &str = "--rust-handwritten";

/// The default of the libraries.
const PREFETCH: u16 = 64;
const ACKNOWLEDGED_TOGETHER: u16 = PREFETCH / 2;
/// A smaller group is acknowledged when no message has arrived for this long.
const IDLE: Duration = Duration::from_millis(200);

/// Runs the conformance driver with one worker until the process is killed.
pub(crate) async fn run_driver() -> Result<()> {
    let _driver = RustDriver::start(DriverSettings {
        queue: var("QUEUE")?,
        database_url: var("DATABASE_URL")?,
        amqp_url: var("AMQP_URL")?,
        prefetch: 0,
        workers: 1,
        batch_size: var("BATCH_SIZE")?.parse()?,
        batch_wait: Duration::ZERO,
        retry_for: None,
        partitions: 0,
        statement_timeout: None,
        handler_timeout: None,
        variable: None,
    });
    std::future::pending().await
}

/// Runs a consumer without the library until the process is killed. It neither retries nor reconnects.
pub(crate) async fn run_handwritten() -> Result<()> {
    let (database, connection) = tokio_postgres::connect(&var("DATABASE_URL")?, NoTls).await?;
    tokio::select! {
        closed = connection => Ok(closed?),
        failed = consume(&database) => failed,
    }
}

async fn consume(database: &Client) -> Result<()> {
    let claim = database.prepare("insert into handwritten_inbox values ($1) on conflict do nothing").await?;
    let broker = Connection::connect(&var("AMQP_URL")?, ConnectionProperties::default()).await?;
    let channel = broker.create_channel().await?;
    channel.basic_qos(PREFETCH, BasicQosOptions::default()).await?;
    let (queue, tag) = (ShortString::try_new(var("QUEUE")?)?, ShortString::default());
    let mut deliveries =
        channel.basic_consume(queue, tag, BasicConsumeOptions::default(), FieldTable::default()).await?;
    loop {
        let mut last_tag = None;
        for _ in 0..ACKNOWLEDGED_TOGETHER {
            let Ok(next) = timeout(IDLE, deliveries.next()).await else { break };
            let delivery = next.context("the broker has cancelled the consumer")??;
            handle_once(database, &claim, &delivery).await?;
            last_tag = Some(delivery.delivery_tag);
        }
        if let Some(tag) = last_tag {
            channel.basic_ack(tag, BasicAckOptions { multiple: true }).await?;
        }
    }
}

async fn handle_once(database: &Client, claim: &Statement, delivery: &Delivery) -> Result<()> {
    let id = delivery.properties.message_id().as_ref().context("the message has no id")?.as_str();
    // tokio-postgres pipelines concurrent statements in the order in which they are first polled.
    let ((), claimed) = try_join(database.batch_execute("begin"), database.execute(claim, &[&id])).await?;
    if claimed == 1 {
        call_handle(database, &delivery.properties, &delivery.data).await?;
    }
    Ok(database.batch_execute("commit").await?)
}
