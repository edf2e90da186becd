//! A collector on loopback for `--traces`. It accepts OTLP requests without decoding them.

use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use testenv::relay::{Program, Relay};
use testenv::{LIMIT, eventually};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// Like [`super::backlog::OUTBOX`], with a sampled trace context for each event.
pub(super) const TRACED_OUTBOX: &str =
    "postrider.outbox (aggregate_type, aggregate_id, event_type, payload, aggregate_seq, traceparent)
    select 'order', aggregate, 'placed', payload, n, format('00-%s-%s-01', md5(n::text), left(md5(aggregate), 16))";

/// Stops listening when it is dropped.
pub(super) struct Collector {
    address: SocketAddr,
    _server: JoinSet<()>,
}

impl Collector {
    pub(super) async fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.context("listen for spans")?;
        let (address, mut server) = (listener.local_addr()?, JoinSet::new());
        server.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                // The relay counts a failed request.
                answer(stream).await.ok();
            }
        });
        Ok(Self { address, _server: server })
    }

    pub(super) fn configure(&self, program: Program) -> Program {
        program
            .env("OTEL_EXPORTER_OTLP_ENDPOINT", format!("http://{}", self.address))
            .env("OTEL_BSP_SCHEDULE_DELAY", "200")
    }
}

async fn answer(stream: TcpStream) -> Result<()> {
    let (mut stream, mut length) = (BufReader::new(stream), 0);
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        match line.trim().split_once(": ") {
            Some((name, value)) if name.eq_ignore_ascii_case("content-length") => length = value.parse()?,
            None if line.trim().is_empty() => break,
            _ => {}
        }
    }
    stream.read_exact(&mut vec![0; length]).await?;
    Ok(stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await?)
}

/// Waits until the relay has accounted for a span of each event, and returns how many it has exported.
pub(super) async fn exported(relay: &Relay, events: u32) -> Result<f64> {
    const SPANS: &str = "postrider_spans_total";
    eventually("a span for each event", LIMIT, async || {
        let metrics = relay.metrics().await?;
        let exported = metrics.sum(SPANS, &[("result", "exported")])?;
        Ok((metrics.sum(SPANS, &[])? >= f64::from(events)).then_some(exported))
    })
    .await
}
