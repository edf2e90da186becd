//! The conformance driver of the Rust consumer, which runs as a task. `loops.rs` describes its behaviour.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result};
use lapin::BasicProperties;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use postrider_inbox::Inbox;
use postrider_inbox::consumer::{Consumer, Event, Handle, HandleError, HandleSqlx, Health, Settings, Urls};
use sqlx::postgres::PgPoolOptions;
use testenv::LIMIT;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_postgres::types::Type;
use tokio_postgres::{GenericClient, Transaction};

/// The bounds of the histogram's buckets, in seconds.
const BUCKETS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

const CALL_HANDLE: &str = "select handle($1, $2, $3, $4, $5)";

/// The settings that the drivers of all languages take.
pub(crate) struct DriverSettings {
    pub(crate) queue: String,
    pub(crate) database_url: String,
    pub(crate) amqp_url: String,
    /// 0 selects the default of the library.
    pub(crate) prefetch: u16,
    pub(crate) workers: usize,
    pub(crate) batch_size: usize,
    pub(crate) batch_wait: Duration,
    /// `None` selects the default of the library.
    pub(crate) retry_for: Option<Duration>,
    /// 0 consumes a plain queue.
    pub(crate) partitions: u16,
    /// `None` selects the default of the library.
    pub(crate) statement_timeout: Option<Duration>,
    /// `None` selects the default of the library.
    pub(crate) handler_timeout: Option<Duration>,
    /// An environment variable. The Rust driver, which is not a process, understands only `METRICS_PORT`.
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
        let urls = Urls { broker: driver.amqp_url.clone(), database: driver.database_url.clone() };
        Self::run(driver, |settings, inbox, handler| Consumer::new(settings, inbox, urls, handler))
    }

    /// Starts a driver that uses an sqlx pool of the size that the manual advises. Its handler does not misbehave.
    pub(crate) fn start_sqlx(driver: DriverSettings) -> Self {
        let size = u32::try_from(2 * driver.workers).expect("there are few workers");
        let pool = PgPoolOptions::new()
            .max_connections(size)
            .connect_lazy(&driver.database_url)
            .expect("the URL is valid");
        let broker = driver.amqp_url.clone();
        Self::run(driver, |settings, inbox, handler| {
            Consumer::with_pool(settings, inbox, broker, pool, handler)
        })
    }

    fn run<C: Send + Sync + 'static>(
        driver: DriverSettings,
        create: impl FnOnce(Settings, Inbox, Handler) -> Consumer<C, Handler>,
    ) -> Self {
        let defaults = Settings::new(driver.queue);
        let settings = Settings {
            prefetch: if driver.prefetch == 0 { defaults.prefetch } else { driver.prefetch },
            workers: driver.workers,
            handle_limit: driver.handler_timeout.unwrap_or(defaults.handle_limit),
            drain_limit: Duration::from_secs(2),
            attempts: 3,
            check_sequence: true,
            ..defaults
        };
        let (stop, stopped) = oneshot::channel();
        let mut task = JoinSet::new();
        let output = Output::default();
        let outcomes = output.clone();
        let recorder =
            PrometheusBuilder::new().set_buckets(&BUCKETS).expect("there are buckets").build_recorder();
        let create = || create(settings, Inbox::new("report-worker"), Handler(output.clone()));
        let mut consumer = metrics::with_local_recorder(&recorder, create)
            .batches(driver.batch_size, driver.batch_wait)
            .on_outcome(move |event, outcome, _| {
                if event.event_type != "placed" {
                    outcomes.print(format!("outcome {} {outcome}", event.message_id));
                }
            });
        if let Some(duration) = driver.retry_for.filter(|duration| !duration.is_zero()) {
            consumer = consumer.retry_for(duration);
        }
        if let Some(limit) = driver.statement_timeout {
            // This is the deadline that the other libraries derive from their statement timeout.
            consumer = consumer.database_timeout(limit + Duration::from_secs(5));
        }
        if driver.partitions > 0 {
            consumer = consumer.partitions(driver.partitions);
        }
        let port = driver.variable.filter(|(name, _)| *name == "METRICS_PORT").map(|(_, port)| port);
        let (health, statuses, exporter) = (consumer.health(), output.clone(), recorder.handle());
        task.spawn(async move {
            tokio::select! {
                () = consumer.run(async { drop(stopped.await) }) => {}
                () = print_status_changes(&health, &statuses) => {}
                served = serve_metrics(port.as_deref(), &exporter), if port.is_some() => served?,
            }
            statuses.print(format!("status {}", health.status()));
            Ok(())
        });
        Self { task, stop, output }
    }

    pub(crate) async fn stop(mut self) -> Result<()> {
        drop(self.stop);
        timeout(LIMIT, self.task.join_next()).await?.context("join the consumer")??
    }
}

async fn print_status_changes(health: &Health, output: &Output) {
    let mut printed = None;
    loop {
        let status = health.status();
        if printed.as_ref() != Some(&status) {
            output.print(format!("status {status}"));
            printed = Some(status);
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Answers every request with the metrics.
async fn serve_metrics(port: Option<&str>, exporter: &PrometheusHandle) -> Result<()> {
    let listener = TcpListener::bind(format!("127.0.0.1:{}", port.context("there is a port")?)).await?;
    loop {
        let (mut stream, _) = listener.accept().await?;
        let answer = async {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await?);
            }
            let page = exporter.render();
            let head = "HTTP/1.0 200 OK\r\nContent-Type: text/plain; version=0.0.4\r\nContent-Length";
            stream.write_all(format!("{head}: {}\r\n\r\n{page}", page.len()).as_bytes()).await?;
            stream.shutdown().await
        };
        // A failed scrape must not stop the consumer.
        let _ = timeout(Duration::from_secs(5), answer).await;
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
        if event.event_type == "echo" {
            // The handler has only a shared reference, so it cannot change the message afterwards.
            let Event { message_id, exchange, routing_key, .. } = event;
            self.0
                .print(format!("seen {message_id} exchange={exchange} routing_key={routing_key} {event:?}"));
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
            "query" => {
                for statement in String::from_utf8_lossy(&event.body).lines() {
                    transaction.batch_execute(statement).await?;
                }
            }
            "call" => {
                let address = format!("127.0.0.1:{}", String::from_utf8_lossy(&event.body));
                let mut service = TcpStream::connect(address).await.map_err(HandleError::transient)?;
                service.read_to_end(&mut Vec::new()).await.map_err(HandleError::transient)?;
            }
            "sleep" | "busy" => {
                let time = String::from_utf8_lossy(&event.body).parse().map_err(HandleError::poison)?;
                sleep(Duration::from_millis(time)).await;
            }
            _ => {}
        }
        Ok(())
    }
}

impl HandleSqlx for Handler {
    async fn handle(
        &self,
        event: &Event,
        transaction: &mut sqlx::Transaction<'_, sqlx::Postgres>,
    ) -> Result<(), HandleError> {
        let [id, kind, tenant, correlation] = texts(&event.properties);
        let call =
            sqlx::query(CALL_HANDLE).bind(id).bind(kind).bind(tenant).bind(&event.body).bind(correlation);
        call.persistent(false).execute(&mut **transaction).await?;
        Ok(())
    }
}

/// The message's id, type, tenant and correlation id.
fn texts(properties: &BasicProperties) -> [Option<String>; 4] {
    let [id, kind, correlation] = [properties.message_id(), properties.kind(), properties.correlation_id()]
        .map(|text| text.as_ref().map(ToString::to_string));
    let tenant =
        properties.headers().as_ref().and_then(|headers| headers.inner().get("tenant")?.as_long_string());
    [id, kind, tenant.map(ToString::to_string), correlation]
}

pub(crate) async fn call_handle(
    transaction: &impl GenericClient,
    properties: &BasicProperties,
    body: &[u8],
) -> Result<(), tokio_postgres::Error> {
    let [id, kind, tenant, correlation] = texts(properties);
    transaction
        .query_typed(
            CALL_HANDLE,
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
