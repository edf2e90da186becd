//! Misbehaving HTTP clients, and a well-behaved liveness probe that runs among them.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Connections that send nothing.
const IDLE: usize = 1000;
/// Clients that send a byte of their request at a time.
const SLOW: usize = 100;
/// Clients that request `/metrics` in a loop.
const GREEDY: usize = 50;
/// Clients that request `/metrics` and never read the response.
const NOT_READING: usize = 20;
/// Clients that send oversized headers.
const OVERSIZED: usize = 5;
/// Clients that disconnect immediately.
const DISCONNECTING: usize = 5;
/// The default probe timeout of Kubernetes.
const PROBE_LIMIT: Duration = Duration::from_secs(1);

/// The running clients. They are aborted on drop.
pub(super) struct Clients {
    misusers: JoinSet<()>,
    probe: JoinSet<ProbeResults>,
    over: watch::Sender<bool>,
}

/// The results of the liveness probe.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ProbeResults {
    asked: u32,
    unanswered: u32,
    slowest: Duration,
}

impl Clients {
    pub(super) fn start(address: String) -> Self {
        let mut misusers = JoinSet::new();
        for _ in 0..IDLE {
            misusers.spawn(repeat(address.clone(), Duration::from_secs(1), |mut stream| async move {
                let _ = stream.read_u8().await;
            }));
        }
        for _ in 0..SLOW {
            misusers.spawn(repeat(address.clone(), Duration::from_millis(100), |mut stream| async move {
                while stream.write_all(b"G").await.is_ok() {
                    sleep(Duration::from_millis(100)).await;
                }
            }));
        }
        for _ in 0..GREEDY {
            misusers.spawn(repeat(address.clone(), Duration::ZERO, |mut stream| async move {
                let mut answer = Vec::new();
                let _ = stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await;
                let _ = stream.read_to_end(&mut answer).await;
            }));
        }
        for _ in 0..NOT_READING {
            misusers.spawn(repeat(address.clone(), Duration::from_millis(100), |mut stream| async move {
                while stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n").await.is_ok() {}
            }));
        }
        for _ in 0..OVERSIZED {
            misusers.spawn(repeat(address.clone(), Duration::from_millis(10), |mut stream| async move {
                let _ = stream.write_all(&vec![b'a'; 1 << 20]).await;
            }));
        }
        for _ in 0..DISCONNECTING {
            misusers
                .spawn(repeat(address.clone(), Duration::from_millis(1), |stream| async { drop(stream) }));
        }
        let (over, ended) = watch::channel(false);
        let mut probe = JoinSet::new();
        probe.spawn(run_probe(address, ended));
        Self { misusers, probe, over }
    }

    pub(super) async fn end(mut self) -> Result<ProbeResults> {
        self.over.send_replace(true);
        let seen = self.probe.join_next().await.context("find the probe")?.context("join the probe task")?;
        self.misusers.shutdown().await;
        Ok(seen)
    }
}

/// Repeatedly connects, runs `misuse` and pauses.
async fn repeat<F: Future<Output = ()> + Send>(
    address: String,
    pause: Duration,
    misuse: impl Fn(TcpStream) -> F + Send,
) {
    loop {
        if let Ok(stream) = TcpStream::connect(&address).await {
            misuse(stream).await;
        }
        // Always pause briefly, so that refused connections do not cause a busy loop.
        sleep(pause.max(Duration::from_millis(1))).await;
    }
}

async fn run_probe(address: String, over: watch::Receiver<bool>) -> ProbeResults {
    let mut seen = ProbeResults::default();
    while !*over.borrow() {
        let began = Instant::now();
        let answer = timeout(PROBE_LIMIT, async {
            let mut stream = TcpStream::connect(&address).await?;
            stream.write_all(b"GET /livez HTTP/1.0\r\n\r\n").await?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await?;
            std::io::Result::Ok(answer)
        });
        let answered = matches!(answer.await, Ok(Ok(answer)) if answer.starts_with("HTTP/1.0 200"));
        seen.asked += 1;
        seen.unanswered += u32::from(!answered);
        seen.slowest = seen.slowest.max(began.elapsed());
        sleep(Duration::from_millis(100)).await;
    }
    seen
}

impl fmt::Display for ProbeResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {}, {} ms", self.asked, self.unanswered, self.slowest.as_millis())
    }
}
