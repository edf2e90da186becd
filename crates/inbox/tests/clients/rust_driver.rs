//! The conformance driver of the Rust consumer, which runs as a task. `loops.rs` describes its behaviour.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result};
use lapin::BasicProperties;
use postrider_inbox::Inbox;
use postrider_inbox::consumer::{Consumer, Event, Handle, HandleError, Settings, Urls};
use testenv::LIMIT;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::Transaction;
use tokio_postgres::types::Type;

/// The settings that the drivers of all languages take.
pub(crate) struct DriverSettings {
    pub(crate) queue: String,
    pub(crate) database_url: String,
    pub(crate) amqp_url: String,
    /// 0 selects the default of the library.
    pub(crate) prefetch: u16,
    pub(crate) early_wait: Duration,
    pub(crate) workers: usize,
    pub(crate) batch_size: usize,
    pub(crate) batch_wait: Duration,
    pub(crate) retry_for: Option<Duration>,
    /// An environment variable for the drivers that are processes.
    pub(crate) variable: Option<(&'static str, String)>,
}

pub(crate) struct RustDriver {
    task: JoinSet<Result<()>>,
    stop: oneshot::Sender<()>,
    pub(crate) output: Output,
}

/// The lines that a process would print, and `crashed` when it would die.
#[derive(Clone, Default)]
pub(crate) struct Output(Arc<Mutex<Vec<String>>>);

impl Output {
    fn print(&self, line: String) {
        self.0.lock().expect("the mutex is not poisoned").push(line);
    }

    pub(crate) fn contains(&self, text: &str) -> bool {
        self.lines().iter().any(|line| line.contains(text))
    }

    pub(crate) fn lines(&self) -> Vec<String> {
        self.0.lock().expect("the mutex is not poisoned").clone()
    }
}

impl RustDriver {
    pub(crate) fn start(driver: DriverSettings) -> Self {
        let urls = Urls { broker: driver.amqp_url, database: driver.database_url };
        let settings = Settings {
            prefetch: driver.prefetch,
            workers: driver.workers,
            handle_limit: Duration::from_secs(600),
            drain_limit: Duration::from_secs(2),
            attempts: 3,
            check_sequence: true,
            early_wait: driver.early_wait,
            ..Settings::new(driver.queue)
        };
        let (stop, stopped) = oneshot::channel();
        let mut task = JoinSet::new();
        let output = Output::default();
        let outcomes = output.clone();
        let consumer = Consumer::new(settings, Inbox::new("report-worker"), urls, Handler(output.clone()))
            .batches(driver.batch_size, driver.batch_wait)
            .on_outcome(move |event, outcome, _| {
                if event.event_type != "placed" {
                    outcomes.print(format!("outcome {} {outcome}", event.message_id));
                }
            });
        task.spawn(async move {
            consumer.run(async { drop(stopped.await) }).await;
            Ok(())
        });
        Self { task, stop, output }
    }

    pub(crate) async fn stop(mut self) -> Result<()> {
        drop(self.stop);
        timeout(LIMIT, self.task.join_next()).await?.context("join the consumer")??
    }
}

struct Handler(Output);

impl Handle for Handler {
    async fn handle(&self, event: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
        if event.event_type == "late" {
            // The borrow checker does not let a task outlive the handler with its transaction.
            self.0.print(format!("late {}", event.message_id));
            return Err(HandleError::transient("one step failed"));
        }
        if event.event_type == "restart" {
            transaction.batch_execute("rollback").await?;
        }
        call_handle(transaction, &event.properties, &event.body).await?;
        match event.event_type.as_str() {
            "poison" => return Err(HandleError::poison("unknown product")),
            "panic" => panic!("not storable: \0"),
            "swallow" => drop(transaction.batch_execute("select 1 / 0").await),
            "rollback" => transaction.batch_execute("rollback").await?,
            "commit" => {
                drop(transaction.batch_execute("commit").await);
                return Err(HandleError::transient("the second half failed"));
            }
            "crash" => {
                self.0.print("crashed".to_owned());
                std::future::pending::<()>().await;
            }
            "sleep" | "busy" => {
                let time = String::from_utf8_lossy(&event.body).parse().map_err(HandleError::poison)?;
                tokio::time::sleep(Duration::from_millis(time)).await;
            }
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
    let [id, kind, correlation] = [properties.message_id(), properties.kind(), properties.correlation_id()]
        .map(|text| text.as_ref().map(ToString::to_string));
    let tenant =
        properties.headers().as_ref().and_then(|headers| headers.inner().get("tenant")?.as_long_string());
    let tenant = tenant.map(ToString::to_string);
    let query = "select handle($1, $2, $3, $4, $5)";
    transaction
        .query_typed(
            query,
            &[
                (&id, Type::TEXT),
                (&kind, Type::TEXT),
                (&tenant, Type::TEXT),
                (&body, Type::BYTEA),
                (&correlation, Type::TEXT),
            ],
        )
        .await
        .map(drop)
}
