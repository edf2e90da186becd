//! The queues, database and handler that the consumer tests use.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result};
use postrider_inbox::consumer::{
    Connect, Consumer, ConsumerMetrics, Counts, Event, Handle, HandleError, Health, NotReady, Retry,
    Settings, Urls,
};
use postrider_inbox::{INBOX_SQL, Inbox};
use testenv::consumer::{Message, Properties, Queue, QueueKind, Value, publish};
use testenv::{Scope, Sql, eventually};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::Transaction;

pub(crate) use testenv::LIMIT;

/// Handlers record messages in `handled`. Inserting 'taken' into `once` causes a unique violation.
const TABLES: &str = "create table handled (
    ordinal bigint generated always as identity, id text not null, aggregate text, seq bigint);
    create table once (id text unique);
    insert into once values ('taken')";

pub(crate) struct TestEnv {
    pub(crate) scope: Scope,
    pub(crate) sql: Sql,
    pub(crate) queue: Queue,
    pub(crate) settings: Settings,
    pub(crate) urls: Urls,
}

impl TestEnv {
    pub(crate) async fn new(test: &str) -> Result<Self> {
        let scope = Scope::shared_with_schema(test, INBOX_SQL).await?;
        let sql = scope.connect().await?;
        sql.batch_execute(TABLES).await.context("create the tables")?;
        let url = scope.amqp_url();
        let queue = Queue::declare(&url, &scope.named("q"), QueueKind::Quorum, &[]).await?;
        let mut settings = Settings::new(queue.name());
        settings.retry =
            Retry { first: Duration::from_millis(20), max: Duration::from_millis(200), jitter: 0.2 };
        let urls = Urls { broker: url, database: scope.admin_url() };
        Ok(Self { scope, sql, queue, settings, urls })
    }

    /// The database's URL for sqlx, which logs in with the time zone `UTC`.
    #[cfg(feature = "sqlx")]
    pub(crate) async fn sqlx_url(&self) -> Result<&str> {
        self.sql.require_time_zones().await?;
        Ok(&self.urls.database)
    }

    pub(crate) async fn publish(&self, messages: Vec<Message>) -> Result<()> {
        publish(self.queue.url(), "", self.queue.name(), messages).await
    }

    pub(crate) fn run(&self, handler: impl Handle) -> Running {
        self.run_as(Inbox::new("worker"), self.urls.clone(), handler)
    }

    pub(crate) fn run_as(&self, inbox: Inbox, connect: impl Connect, handler: impl Handle) -> Running {
        Running::start(Consumer::new(self.settings.clone(), inbox, connect, handler))
    }

    /// Starts a consumer that stops a message at its first failure.
    pub(crate) fn run_without_retries(&self, handler: impl Handle) -> Running {
        let consumer = Consumer::new(self.settings.clone(), Inbox::new("worker"), self.urls.clone(), handler);
        Running::start(consumer.retry_for(Duration::ZERO))
    }

    /// Waits until the deferred messages are as expected, such as `E-1 stopped poison, E-2 blocked`.
    pub(crate) async fn wait_deferred(&self, expected: &str) -> Result<()> {
        let query = "select coalesce(string_agg(concat_ws(' ', message_id, state, reason), ', ' order by message_id), '')
            from postrider.inbox_deferred";
        let mut last = String::new();
        let reached = eventually(expected, LIMIT, async || {
            last = self.sql.query_one(query, &[]).await?.get(0);
            Ok((last == expected).then_some(()))
        });
        reached.await.with_context(|| format!("the deferred messages are: {last}"))
    }

    /// Waits until a message has stopped, and returns `REASON: ERROR`.
    pub(crate) async fn stopped(&self, id: &str) -> Result<String> {
        let query = "select reason || ': ' || last_error from postrider.inbox_deferred
            where message_id = $1 and state = 'stopped'";
        eventually(format!("{id} to stop"), LIMIT, async || {
            Ok(self.sql.query_opt(query, &[&id]).await?.map(|row| row.get(0)))
        })
        .await
    }

    pub(crate) async fn number(&self, query: &str) -> Result<i64> {
        let row = self.sql.query_one(query, &[]).await;
        Ok(row.with_context(|| format!("run {query}"))?.get(0))
    }

    /// Waits until a query returns `expected`.
    pub(crate) async fn wait_number(&self, query: &str, expected: i64) -> Result<()> {
        let mut last = 0;
        let reached = eventually(format!("{expected} from {query}"), LIMIT, async || {
            last = self.number(query).await?;
            Ok((last == expected).then_some(()))
        });
        reached.await.with_context(|| format!("the last answer was {last}"))
    }

    /// The sequence numbers of an aggregate's messages, in the order in which they were handled.
    pub(crate) async fn handled(&self, aggregate: &str) -> Result<Vec<i64>> {
        let query = "select seq from handled where aggregate = $1 order by ordinal";
        Ok(self.sql.query(query, &[&aggregate]).await?.iter().map(|row| row.get(0)).collect())
    }
}

/// A running consumer. Dropping it aborts the consumer, like a crash.
pub(crate) struct Running {
    pub(crate) health: Health,
    metrics: Arc<ConsumerMetrics>,
    stop: oneshot::Sender<()>,
    tasks: JoinSet<()>,
}

impl Running {
    pub(crate) fn start(consumer: Consumer<impl Send + Sync + 'static, impl Send + Sync + 'static>) -> Self {
        let (health, metrics) = (consumer.health(), consumer.metrics());
        let (stop, stopped) = oneshot::channel();
        let mut tasks = JoinSet::new();
        tasks.spawn(consumer.run(async move { drop(stopped.await) }));
        Self { health, metrics, stop, tasks }
    }

    pub(crate) fn counts(&self) -> Counts {
        self.metrics.counts()
    }

    pub(crate) async fn wait(&self, what: &str, condition: impl Fn(Counts) -> bool) -> Result<()> {
        eventually(what, LIMIT, async || Ok(condition(self.counts()).then_some(()))).await
    }

    /// Waits until the status has this reason, or is ready, and returns its detail.
    pub(crate) async fn wait_status(&self, reason: Option<NotReady>) -> Result<String> {
        let reached = eventually(format!("the status {reason:?}"), LIMIT, async || {
            let status = self.health.status();
            Ok((status.reason() == reason).then(|| status.detail().to_owned()))
        });
        reached.await.with_context(|| format!("the status is {}", self.health.status()))
    }

    /// Shuts the consumer down gracefully and returns its final counts.
    pub(crate) async fn stop(mut self) -> Result<Counts> {
        let _ = self.stop.send(());
        let ended = timeout(LIMIT, self.tasks.join_next()).await.context("stop the consumer in time")?;
        ended.context("there is a consumer")?.context("run the consumer")?;
        Ok(self.metrics.counts())
    }
}

/// A message without an aggregate.
pub(crate) fn message(id: &str, kind: &str) -> Message {
    Message {
        properties: Properties {
            message_id: Some(id.to_owned()),
            message_type: Some(kind.to_owned()),
            delivery_mode: Some(2),
            ..Properties::default()
        },
        headers: Vec::new(),
        body: id.as_bytes().to_vec(),
    }
}

/// A message with an aggregate and a sequence number.
pub(crate) fn sequenced(aggregate: &str, seq: i64, kind: &str) -> Message {
    let mut outgoing = message(&format!("{aggregate}-{seq}"), kind);
    outgoing.headers = vec![
        ("aggregate_type".to_owned(), Value::Text("order".to_owned())),
        ("aggregate_id".to_owned(), Value::Text(aggregate.to_owned())),
        ("aggregate_seq".to_owned(), Value::Long(seq)),
    ];
    outgoing
}

/// Records each message in the table `handled`. The event type selects a simulated failure.
#[derive(Default)]
pub(crate) struct TestHandler {
    pub(crate) attempts: Mutex<HashMap<String, u32>>,
    pub(crate) delay: Duration,
}

impl Handle for TestHandler {
    async fn handle(&self, event: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
        let write = "insert into handled (id, aggregate, seq) values ($1, $2, $3)";
        let row: [&(dyn tokio_postgres::types::ToSql + Sync); 3] =
            [&event.message_id, &event.aggregate_id, &event.aggregate_seq];
        transaction.execute(write, &row).await?;
        tokio::time::sleep(self.delay).await;
        let attempts = {
            let mut attempts = self.attempts.lock().expect("the mutex is not poisoned");
            let attempts = attempts.entry(event.message_id.clone()).or_default();
            *attempts += 1;
            *attempts
        };
        match event.event_type.as_str() {
            "poison" => Err(HandleError::poison("it cannot be read")),
            "twice" if attempts <= 2 => Err(HandleError::transient("no paper")),
            "panic" if attempts <= 1 => panic!("the handler's own bug"),
            "unique" => {
                transaction.execute("insert into once values ('taken')", &[]).await?;
                Ok(())
            }
            "slow" if attempts <= 1 => {
                tokio::time::sleep(LIMIT).await;
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
