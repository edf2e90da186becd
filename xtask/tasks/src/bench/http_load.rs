//! `cargo xtask http-load`: measures delivery throughput while misbehaving clients overload the relay's HTTP
//! server.
//!
//! The same backlog is drained without clients, with the clients aimed at a dummy listener, and with the
//! clients aimed at the relay. This is a debug build, so only the ratios are meaningful.

mod clients;

use std::collections::VecDeque;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use testenv::install::{self, Servers};
use testenv::relay::Relay;
use testenv::writer::Backlog;
use testenv::{Pair, PostgresOptions, RabbitMqOptions, Sql, TestEnv, eventually};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::sleep;
use xtask::cli::HttpLoadArgs;
use xtask::workspace;

use clients::{Clients, ProbeResults};

const LIMIT: Duration = Duration::from_secs(300);

/// The listener that the clients connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    Relay,
    /// A dummy listener, which shows the CPU cost of the clients themselves.
    Decoy,
}

/// Accepts connections at the relay's rate and never responds.
struct Decoy {
    address: String,
    _task: JoinSet<()>,
}

impl Decoy {
    async fn open() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.context("open a port")?;
        let address = listener.local_addr().context("name the port")?.to_string();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut open = VecDeque::new();
            loop {
                sleep(Duration::from_millis(1)).await;
                open.extend(listener.accept().await.ok());
                if open.len() > 64 {
                    open.pop_front();
                }
            }
        });
        Ok(Self { address, _task: task })
    }
}

struct Reading {
    rate: f64,
    peak_mib: f64,
    /// The results of the liveness probe, if it ran against the relay.
    seen: Option<ProbeResults>,
}

pub(crate) async fn run(root: &Path, arguments: HttpLoadArgs) -> Result<()> {
    ensure!(install::available_servers()? == Servers::Installed, "measure: the servers must run here");
    let binary = workspace::build_relay(root)?;
    let postgres = PostgresOptions { fsync: false, ..PostgresOptions::default() };
    let pair = Pair::start(postgres, RabbitMqOptions::default()).await?;
    let env = TestEnv::new(pair.scope("http load").await?, &binary).await?;
    let (mut idle, mut elsewhere, mut misused) = (Vec::new(), Vec::new(), Vec::new());
    println!("| HTTP load | events per second | peak memory, MiB | /livez: requests, unanswered, slowest |");
    println!("| --- | --- | --- | --- |");
    for _ in 0..arguments.runs {
        for (name, target, readings) in [
            ("none", None, &mut idle),
            ("on a dummy listener", Some(Target::Decoy), &mut elsewhere),
            ("on the relay", Some(Target::Relay), &mut misused),
        ] {
            let reading = measure(&env, arguments.events, target).await?;
            let seen = reading.seen.as_ref().map_or_else(String::new, ProbeResults::to_string);
            println!("| {name} | {:.0} | {:.1} | {seen} |", reading.rate, reading.peak_mib);
            readings.push(reading);
        }
    }
    let median = |readings: &[Reading], figure: fn(&Reading) -> f64| {
        let mut figures: Vec<f64> = readings.iter().map(figure).collect();
        figures.sort_by(f64::total_cmp);
        figures[figures.len() / 2]
    };
    let ratio = median(&misused, |reading| reading.rate) / median(&elsewhere, |reading| reading.rate);
    let more = |than: &[Reading]| {
        median(&misused, |reading| reading.peak_mib) - median(than, |reading| reading.peak_mib)
    };
    println!(
        "under HTTP load the relay reaches {ratio:.2} times the throughput of the dummy run; its peak memory is \
         {:+.1} MiB compared with that run and {:+.1} MiB compared with no clients (medians)",
        more(&elsewhere),
        more(&idle)
    );
    Ok(())
}

/// Drains a backlog.
async fn measure(env: &TestEnv, events: u32, target: Option<Target>) -> Result<Reading> {
    env.queue.purge().await?;
    let backlog = Backlog { transactions: events, orders: 10_000, ..Backlog::default() };
    env.write_backlog(&backlog).await?;
    let sql = env.sql().await?;
    let end: String = sql.query_one("select pg_current_wal_insert_lsn()::text", &[]).await?.get(0);
    let started = Instant::now();
    let mut relay = env.program.run()?;
    let decoy = Decoy::open().await?;
    let clients = match target {
        None => None,
        Some(Target::Relay) => Some(Clients::start(relay.http_address().await?)),
        Some(Target::Decoy) => Some(Clients::start(decoy.address.clone())),
    };
    acknowledged(&sql, env.name(), &end, &relay).await?;
    let took = started.elapsed();
    let seen = match clients {
        Some(clients) => (target == Some(Target::Relay)).then_some(clients.end().await?),
        None => None,
    };
    drop(decoy);
    let usage = relay.usage()?;
    let code = relay.terminate(LIMIT).await?.code();
    ensure!(code == Some(0), "drain: the relay ended with {code:?}: {}", relay.log_text());
    #[expect(clippy::cast_precision_loss, reason = "mebibytes with one decimal")]
    let peak_mib = usage.peak_rss_bytes as f64 / f64::from(1 << 20);
    Ok(Reading { rate: f64::from(events) / took.as_secs_f64(), peak_mib, seen })
}

async fn acknowledged(sql: &Sql, slot: &str, end: &str, relay: &Relay) -> Result<()> {
    let query =
        "select confirmed_flush_lsn >= $2::text::pg_lsn from pg_replication_slots where slot_name = $1";
    let reached = eventually("the backlog to be delivered", LIMIT, async || {
        let reached: bool = sql.query_one(query, &[&slot, &end]).await.context("inspect the slot")?.get(0);
        Ok(reached.then_some(()))
    });
    reached.await.with_context(|| format!("the relay's log:\n{}", relay.log_text()))
}
