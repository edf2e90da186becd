//! A consumer with a Prometheus endpoint: `watched DATABASE_URL BROKER_URL QUEUE LISTEN`.
//!
//! To export the `postrider_inbox_*` metrics, install a `metrics` recorder before creating the consumer.
//! Events of type `bad` always fail. They are deferred. The program exits when its standard input is closed.

use std::io::Read as _;
use std::time::Duration;

use anyhow::{Context as _, Result};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use postrider_inbox::Inbox;
use postrider_inbox::consumer::{Consumer, Event, Handle, HandleError, Settings, Urls};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_postgres::Transaction;

const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);

struct Report;

impl Handle for Report {
    async fn handle(&self, event: &Event, _transaction: &Transaction<'_>) -> Result<(), HandleError> {
        if event.event_type == "bad" {
            return Err(HandleError::transient("events of this type always fail"));
        }
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [database, broker, queue, listen] = arguments.as_slice() else {
        anyhow::bail!("usage: watched DATABASE_URL BROKER_URL QUEUE LISTEN");
    };
    let recorder = PrometheusBuilder::new().set_buckets(&[0.01, 0.1, 1.0, 10.0])?.build_recorder();
    let exporter = recorder.handle();
    metrics::set_global_recorder(recorder).context("install the recorder")?;

    let urls = Urls { broker: broker.clone(), database: database.clone() };
    let consumer = Consumer::new(Settings::new(queue), Inbox::new("report"), urls, Report);
    let listener = TcpListener::bind(listen).await.with_context(|| format!("listen on {listen}"))?;
    let (stop, stopped) = oneshot::channel();
    std::thread::spawn(move || {
        // A read error also means that the parent process is gone.
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        let _ = stop.send(());
    });
    tokio::select! {
        () = consumer.run(async { drop(stopped.await) }) => Ok(()),
        served = serve(&listener, &exporter) => served,
    }
}

/// Answers every request with the metrics. A real application would add a route to its HTTP server instead.
async fn serve(listener: &TcpListener, exporter: &PrometheusHandle) -> Result<()> {
    loop {
        let (mut stream, _) = listener.accept().await.context("accept a connection")?;
        let answer = async {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await?);
            }
            let page = exporter.render();
            let head = "HTTP/1.0 200 OK\r\nContent-Type: text/plain; version=0.0.4\r\n\r\n";
            stream.write_all((head.to_owned() + &page).as_bytes()).await?;
            stream.shutdown().await
        };
        // A failed scrape must not stop the consumer.
        let _ = timeout(SCRAPE_TIMEOUT, answer).await;
    }
}
