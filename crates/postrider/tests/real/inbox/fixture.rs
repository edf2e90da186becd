//! A parking queue, and a consumer that handles what is sent back from it.

use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, ensure};
use postrider_inbox::consumer::{Consumer, ConsumerMetrics, Event, Handle, HandleError, Settings, Urls};
use postrider_inbox::{INBOX_SQL, Inbox};
use serde_json::Value as Json;
use testenv::consumer::{Message, Properties, Queue, QueueKind, Value, publish};
use testenv::relay::{Output, Program};
use testenv::{Scope, Sql, eventually};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio_postgres::Transaction;

use crate::support::BINARY;

pub(crate) use testenv::LIMIT;

/// Records every event it receives.
#[derive(Clone, Default)]
pub(crate) struct Handler {
    pub(crate) seen: Arc<Mutex<Vec<Event>>>,
}

impl Handle for Handler {
    async fn handle(&self, event: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
        self.seen.lock().expect("the mutex is not poisoned").push(event.clone());
        transaction.execute("insert into handled values ($1)", &[&event.message_id]).await?;
        Ok(())
    }
}

/// A running consumer with its queue, parking queue and inbox, and the binary configured for them.
pub(crate) struct ParkingConsumer {
    pub(crate) scope: Scope,
    pub(crate) sql: Sql,
    pub(crate) queue: Queue,
    pub(crate) parking: Queue,
    pub(crate) handler: Handler,
    pub(crate) metrics: Arc<ConsumerMetrics>,
    stop: oneshot::Sender<()>,
    tasks: JoinSet<()>,
    pub(crate) program: Program,
}

impl ParkingConsumer {
    pub(crate) async fn new(test: &str, kind: QueueKind) -> Result<Self> {
        let scope = Scope::shared(test).await?;
        let sql = scope.connect().await?;
        sql.batch_execute(INBOX_SQL).await.context("install the inbox")?;
        sql.batch_execute("create table handled (id text)").await?;
        let url = scope.amqp_url();
        let queue = Queue::declare(&url, &scope.named("q"), QueueKind::Classic, &[]).await?;
        let parking = Queue::declare(&url, &scope.named("p"), kind, &[]).await?;
        let urls = Urls { broker: url.clone(), database: scope.admin_url() };
        let handler = Handler::default();
        let consumer =
            Consumer::new(Settings::new(queue.name()), Inbox::new("worker"), urls, handler.clone());
        let (metrics, mut tasks) = (consumer.metrics(), JoinSet::new());
        let (stop, stopped) = oneshot::channel();
        tasks.spawn(consumer.run(async move { drop(stopped.await) }));
        let program = Program::new(BINARY).set("postgres.url", scope.admin_url()).set("rabbitmq.url", url);
        Ok(Self { scope, sql, queue, parking, handler, metrics, stop, tasks, program })
    }

    /// Parks messages with these ids, as the loops before 0.14 did after two failures.
    pub(crate) async fn park(&self, ids: &[&str]) -> Result<()> {
        let text = |text: &str| Value::Text(text.to_owned());
        for id in ids {
            for _ in 0..2 {
                self.sql
                    .query_one("select from postrider.inbox_record_failure('worker', $1, 'no paper')", &[id])
                    .await?;
            }
            let headers = [
                ("reason", text("exhausted")),
                ("error", text("no paper")),
                ("attempts", Value::Int(2)),
                ("first_failure", Value::Timestamp(1_764_475_200)),
                ("consumer", text("worker")),
                ("queue", text(self.queue.name())),
                ("message_id", text(id)),
                ("exchange", text("")),
                ("routing_key", text(self.queue.name())),
            ];
            let mut message = test_message(id);
            message.headers.extend(headers.map(|(name, value)| (format!("inbox_parked_{name}"), value)));
            publish(self.parking.url(), "", self.parking.name(), vec![message]).await?;
        }
        Ok(())
    }

    pub(crate) async fn wait(&self, what: &str, condition: impl Fn() -> bool) -> Result<()> {
        eventually(what, LIMIT, async || Ok(condition().then_some(()))).await
    }

    /// Runs `postrider parked <line>` on the parking queue and checks the exit code.
    pub(crate) async fn call(&self, line: &str, code: i32) -> Result<Output> {
        let (verb, args) = line.split_once(' ').unwrap_or((line, ""));
        let mut all = vec!["parked", verb, "--queue", self.parking.name()];
        all.extend(args.split_whitespace());
        let output = self.program.output(&all).await?;
        ensure!(output.code == Some(code), "{line}: {output}");
        Ok(output)
    }

    /// The message ids that `parked list` prints.
    pub(crate) async fn listed(&self) -> Result<Vec<String>> {
        let listed: Vec<Json> =
            serde_json::from_str(&self.call("list --json --limit 1000", 0).await?.stdout)?;
        Ok(listed.iter().map(|row| row["message_id"].as_str().unwrap_or("-").to_owned()).collect())
    }

    /// The ids of the successfully handled messages, sorted.
    pub(crate) async fn handled(&self) -> Result<Vec<String>> {
        let rows = self.sql.query("select id from handled order by id", &[]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    pub(crate) async fn wait_handled(&self, ids: &[&str]) -> Result<()> {
        let mut last = Vec::new();
        let waited = eventually("the messages to be handled", LIMIT, async || {
            last = self.handled().await?;
            Ok((last.len() >= ids.len()).then_some(()))
        });
        waited.await.with_context(|| format!("{last:?}"))?;
        ensure!(last == ids, "{last:?}");
        Ok(())
    }

    /// Stops the consumer and checks that its queue is empty.
    pub(crate) async fn shut_down(self) -> Result<()> {
        eventually("the queue to be empty", LIMIT, async || {
            Ok((self.queue.depth().await? == 0).then_some(()))
        })
        .await?;
        let _ = self.stop.send(());
        self.tasks.join_all().await;
        ensure!(self.queue.left().await? == 0);
        Ok(())
    }
}

pub(crate) fn test_message(id: &str) -> Message {
    Message {
        properties: Properties {
            content_type: Some("application/json".to_owned()),
            content_encoding: Some("none".to_owned()),
            delivery_mode: Some(2),
            priority: Some(3),
            correlation_id: Some("c".to_owned()),
            reply_to: Some("r".to_owned()),
            message_id: Some(id.to_owned()),
            timestamp: Some(1_764_475_200),
            message_type: Some("placed".to_owned()),
            app_id: Some("shop".to_owned()),
            ..Properties::default()
        },
        headers: vec![
            ("aggregate_seq".to_owned(), Value::Long(7)),
            ("traceparent".to_owned(), Value::Text("00-é".to_owned())),
            ("urgent".to_owned(), Value::Bool(true)),
        ],
        body: [id.as_bytes(), &[0, 0xFF]].concat(),
    }
}
