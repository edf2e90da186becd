//! A good home-made poller, which runs as a separate process for `--against poller`.
//!
//! It takes the oldest rows, publishes them on one channel, waits for the confirms and deletes the rows. Its statements
//! are prepared, its commits are asynchronous, and its messages have only the properties that a consumer needs.
//! It does not handle errors, which costs a real poller nothing while all is well.

use std::collections::HashMap;
use std::future::poll_fn;
use std::io::{Read as _, stdin};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use lapin::options::BasicPublishOptions;
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Connection, PublisherConfirm};
use tokio::sync::Notify;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;
use tokio_postgres::{AsyncMessage, Client, NoTls, Row, Statement};
use xtask::cli::{PollerArgs, PollerKind};

use super::env::EXCHANGE;
use super::publisher::{open, publish_all};

/// Creates the poller's table.
pub(super) const TABLE: &str =
    "create table public.outbox (id bigint generated always as identity primary key,
    aggregate_type text not null, aggregate_id text not null, event_type text not null, payload json,
    aggregate_seq bigint)";
/// Creates the trigger that [`PollerKind::Notified`] needs.
pub(super) const TRIGGER: &str = "
    create function notify() returns trigger language plpgsql as $$ begin notify outbox; return null; end $$;
    create trigger notify after insert on public.outbox execute function notify()";

const BATCH: usize = 500;
const UNORDERED_WORKERS: usize = 4;
/// The pause after a batch that was not full.
const PAUSE: Duration = Duration::from_millis(10);
const COLUMNS: &str = "id, aggregate_type, aggregate_id, event_type, payload::text";

/// Connects, prints `ready`, polls after reading a line from stdin, and exits when stdin closes.
pub(crate) async fn run(arguments: PollerArgs) -> Result<()> {
    let count = if arguments.kind == PollerKind::Unordered { UNORDERED_WORKERS } else { 1 };
    let mut workers = Vec::new();
    for _ in 0..count {
        workers.push(Worker::connect(&arguments).await?);
    }
    println!("ready");
    stdin().read_line(&mut String::new()).context("wait for the start signal")?;
    let mut tasks: JoinSet<_> = workers.into_iter().map(Worker::run).collect();
    tokio::select! {
        Some(ended) = tasks.join_next() => ended.context("run a worker")?,
        read = spawn_blocking(|| stdin().read_to_end(&mut Vec::new())) => read?.context("wait for the end").map(drop),
    }
}

struct Worker {
    kind: PollerKind,
    sql: Client,
    /// Reads the socket of `sql`.
    _driver: JoinSet<()>,
    notified: Arc<Notify>,
    _connection: Connection,
    channel: Channel,
}

impl Worker {
    async fn connect(arguments: &PollerArgs) -> Result<Self> {
        let (sql, mut socket) =
            tokio_postgres::connect(&arguments.postgres, NoTls).await.context("connect to PostgreSQL")?;
        let notified = Arc::new(Notify::new());
        let notify = Arc::clone(&notified);
        let mut driver = JoinSet::new();
        driver.spawn(async move {
            while let Some(Ok(message)) = poll_fn(|cx| socket.poll_message(cx)).await {
                if matches!(message, AsyncMessage::Notification(_)) {
                    notify.notify_one();
                }
            }
        });
        // A plan that was made for the empty table would scan all of its dead rows.
        let settings = "set synchronous_commit = off; set plan_cache_mode = force_generic_plan;
            set enable_seqscan = off; set enable_bitmapscan = off; listen outbox";
        sql.batch_execute(settings).await.context("prepare the session")?;
        let (connection, mut channels) = open(&arguments.rabbitmq, 1).await?;
        Ok(Self {
            kind: arguments.kind,
            sql,
            _driver: driver,
            notified,
            _connection: connection,
            channel: channels.remove(0),
        })
    }

    async fn run(self) -> Result<()> {
        let oldest = format!("from public.outbox order by id limit {BATCH}");
        let select = self.sql.prepare(&format!("select {COLUMNS} {oldest}")).await?;
        let delete = self.sql.prepare("delete from public.outbox where id = any($1)").await?;
        let take = format!(
            "delete from public.outbox where id = any(array(select id {oldest} for update skip locked))
             returning {COLUMNS}"
        );
        let take = self.sql.prepare(&take).await?;
        loop {
            let sent = match self.kind {
                PollerKind::Ordered | PollerKind::Notified => self.send_in_order(&select, &delete).await?,
                PollerKind::Unordered => self.send_at_once(&take).await?,
            };
            match self.kind {
                _ if sent == BATCH => {}
                PollerKind::Notified => self.notified.notified().await,
                PollerKind::Ordered | PollerKind::Unordered => sleep(PAUSE).await,
            }
        }
    }

    /// Sends a batch, and waits for the confirm of each event before it sends the next of the same aggregate.
    async fn send_in_order(&self, select: &Statement, delete: &Statement) -> Result<usize> {
        let rows = self.sql.query(select, &[]).await.context("read a batch")?;
        for wave in waves(&rows, |row| (row.get::<_, &str>(1), row.get::<_, &str>(2))) {
            publish_all(wave.into_iter().map(|row| self.publish(row))).await?;
        }
        if !rows.is_empty() {
            let ids: Vec<i64> = rows.iter().map(|row| row.get(0)).collect();
            self.sql.execute(delete, &[&ids]).await.context("delete a batch")?;
        }
        Ok(rows.len())
    }

    /// Sends a batch that no other worker has locked. Its deletion is committed after the confirms.
    async fn send_at_once(&self, take: &Statement) -> Result<usize> {
        let taken = tokio::try_join!(biased; self.sql.batch_execute("begin"), self.sql.query(take, &[]));
        let ((), rows) = taken.context("take a batch")?;
        publish_all(rows.iter().map(|row| self.publish(row))).await?;
        self.sql.batch_execute("commit").await.context("delete a batch")?;
        Ok(rows.len())
    }

    async fn publish(&self, row: &Row) -> lapin::Result<PublisherConfirm> {
        let [aggregate_type, aggregate_id, event_type, payload] =
            [1, 2, 3, 4].map(|at| row.get::<_, &str>(at));
        let mut headers = FieldTable::default();
        headers.insert("aggregate_id".into(), AMQPValue::LongString(aggregate_id.into()));
        let properties = BasicProperties::default()
            .with_headers(headers)
            .with_delivery_mode(2)
            .with_message_id(row.get::<_, i64>(0).to_string().into())
            .with_type(event_type.into())
            .with_content_type("application/json".into());
        let key = format!("{aggregate_type}.{event_type}");
        let options = BasicPublishOptions { mandatory: true, immediate: false };
        self.channel.basic_publish(EXCHANGE.into(), key.into(), options, payload.as_bytes(), properties).await
    }
}

/// Divides events into waves. The first wave has the first event of each aggregate, the second wave the second, and so on.
fn waves<'a, T, K: Eq + std::hash::Hash>(events: &'a [T], aggregate: impl Fn(&'a T) -> K) -> Vec<Vec<&'a T>> {
    let (mut waves, mut counts) = (Vec::<Vec<_>>::new(), HashMap::<K, usize>::new());
    for event in events {
        let earlier = counts.entry(aggregate(event)).or_default();
        if *earlier == waves.len() {
            waves.push(Vec::new());
        }
        waves[*earlier].push(event);
        *earlier += 1;
    }
    waves
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wave_has_one_event_of_each_aggregate() {
        let events = ["a1", "a2", "b1", "a3", "c1", "b2"];
        let expected: [&[&&str]; 3] = [&[&"a1", &"b1", &"c1"], &[&"a2", &"b2"], &[&"a3"]];
        assert_eq!(waves(&events, |event| &event[..1]), expected);
    }
}
