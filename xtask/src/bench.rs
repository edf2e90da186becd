//! `cargo xtask bench`: measures the relay against two baselines, `pg_recvlogical` and a bare AMQP publisher.
//!
//! A measurement fails if it loses an event or delivers an unexpected duplicate.

mod backlog;
mod compare;
mod depth;
mod env;
pub(crate) mod http_load;
mod pace;
mod polling;
pub(crate) mod publisher;
mod quantile;
mod steady;
mod table;
mod throughput;
mod timers;
mod traces;
mod waiting;

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Error, Result, ensure};
use testenv::consumer::QueueKind;
use testenv::install::Servers;

use backlog::Case;
use compare::Comparison;
use env::BenchEnv;
use pace::Steady;

#[derive(clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "command-line flags")]
pub(crate) struct Arguments {
    /// Use a tenth of the events
    #[arg(long)]
    quick: bool,
    /// Also vary the queue type, transaction size, payload size and number of aggregates
    #[arg(long)]
    all: bool,
    /// Also measure few aggregates, a busy aggregate, and the settings that relax the order
    #[arg(long)]
    skew: bool,
    /// Round-trip times to the broker in milliseconds, such as 0,2,20
    #[arg(long, default_value = "0", value_name = "MS", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(..=500))]
    rtt: Vec<u32>,
    /// Compare the polling source with the WAL source instead; memory is measured with ten times the events
    #[arg(long, conflicts_with_all = ["all", "skew", "rtt", "only", "against"])]
    polling: bool,
    /// Measure other events behind this many spilled or scheduled ones instead, such as 100000,1000000
    #[arg(long, value_name = "N", value_delimiter = ',', conflicts_with_all = ["all", "skew", "polling", "against"], value_parser = clap::value_parser!(u32).range(1000..))]
    waiting: Vec<u32>,
    /// Measure this many postponements of timers instead, such as 10000,100000
    #[arg(long, value_name = "N", value_delimiter = ',', conflicts_with_all = ["all", "skew", "rtt", "polling", "waiting", "traces", "against"], value_parser = clap::value_parser!(u32).range(1000..))]
    timers: Vec<u32>,
    /// Measure the cost of exporting a span for every event instead
    #[arg(long, conflicts_with_all = ["all", "skew", "rtt", "only", "polling", "waiting", "against"])]
    traces: bool,
    /// Events per second for the latency runs; --polling and --waiting use the last
    #[arg(long, default_value = "200,1000", value_name = "N", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: Vec<u32>,
    /// Duration of a latency run [default: 20, or 5 with --quick]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=600))]
    seconds: Option<u32>,
    /// Measure this relay binary, for example an earlier release
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Number of events in the backlog
    #[arg(long, default_value_t = 100_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1000..))]
    events: u32,
    /// Number of runs per measurement; the median is reported
    #[arg(long, default_value_t = 5, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=99))]
    runs: u32,
    /// Run only the cases whose title contains this word, or `steady` for latency; can be repeated
    #[arg(long, value_name = "WORD")]
    only: Vec<String>,
    /// Compare messages and throughput with another program, instead of measuring latency and kills
    #[arg(long, value_name = "PROGRAM")]
    against: Option<Other>,
    /// Install missing packages without asking
    #[arg(long)]
    yes: bool,
}

/// Other outbox relays to compare with.
#[derive(Clone, Copy, clap::ValueEnum)]
enum Other {
    /// Debezium's engine with its outbox event router; it needs Java and Maven
    Debezium,
}

impl Arguments {
    fn events(&self) -> u32 {
        self.events / if self.quick { 10 } else { 1 }
    }

    fn steady(&self) -> impl Iterator<Item = Steady> {
        let seconds = self.seconds.unwrap_or(if self.quick { 5 } else { 20 });
        self.rate.iter().map(move |&rate| Steady { rate, seconds, allow_overrun: false })
    }

    fn selects(&self, title: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|word| title.contains(word))
    }
}

/// Builds the relay and xtask in release mode, then replaces this process with the release build.
pub(crate) fn build(root: &Path) -> Result<()> {
    if !cfg!(debug_assertions) {
        return Ok(());
    }
    let mut cargo = crate::workspace::cargo();
    cargo.args(["build", "--release", "--package", "postrider", "--package", "xtask"]).current_dir(root);
    ensure!(cargo.status().context("start cargo")?.success(), "build the release profile");
    let own = std::env::current_exe().context("find this program")?;
    let target = own.ancestors().nth(2).context("find the target folder")?;
    let mut release = Command::new(target.join("release/xtask"));
    Err(Error::new(release.args(std::env::args_os().skip(1)).exec()).context("start the release build"))
}

pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    let servers = crate::install::servers(arguments.yes)?;
    ensure!(
        servers == Servers::Installed,
        "measure: the servers must run on this machine, not in a container"
    );
    let mut env = BenchEnv::start(arguments.binary.clone()).await?;
    let machine = env.machine().await?;
    println!("{machine}");
    let (events, runs) = (arguments.events(), arguments.runs);
    if arguments.traces {
        return throughput::compare_traces(&env, &Case::new(events), runs).await;
    }
    if arguments.polling {
        let steady = arguments.steady().last().context("choose a rate")?;
        return polling::compare(&env, Case::new(events), steady, runs, Some(events.saturating_mul(10)))
            .await;
    }
    if !arguments.timers.is_empty() {
        return timers::measure(&env, &arguments.timers, |title| arguments.selects(title)).await;
    }
    if !arguments.waiting.is_empty() {
        env.set_rtt_ms(arguments.rtt[0])?;
        let steady = arguments.steady().last().context("choose a rate")?;
        return waiting::measure(&env, &arguments.waiting, steady, |title| arguments.selects(title)).await;
    }
    let rows = drain_all(&mut env, &arguments).await?;
    if !rows.is_empty() {
        println!("\n{machine}; runs per measurement: {runs}\n");
        table::markdown(&rows);
    }
    if arguments.against.is_none() && arguments.selects("steady") {
        for &rtt_ms in &arguments.rtt {
            env.set_rtt_ms(rtt_ms)?;
            for steady in arguments.steady() {
                table::steady(steady, rtt_ms, &steady.measure(&env, runs, arguments.skew).await?);
            }
        }
    }
    Ok(())
}

/// Measures each selected case at each round-trip time.
async fn drain_all(env: &mut BenchEnv, arguments: &Arguments) -> Result<Vec<table::Row>> {
    let mut comparison = match arguments.against {
        Some(Other::Debezium) => Comparison::prepare().await?,
        None => None,
    };
    if let Some(comparison) = comparison.as_ref().filter(|_| arguments.selects("messages")) {
        comparison.messages(env).await?;
    }
    let mut rows = Vec::new();
    for full in cases(arguments).into_iter().filter(|case| arguments.selects(&case.to_string())) {
        for &rtt_ms in &arguments.rtt {
            env.set_rtt_ms(rtt_ms)?;
            let case = full.shortened(rtt_ms);
            println!("\n{case}, round trip {rtt_ms} ms");
            let extras = rows.is_empty() && arguments.against.is_none();
            let runs = throughput::drain(env, "drain", &case, arguments.runs, extras).await?;
            table::drain(&runs);
            let mut debezium = Vec::new();
            if let Some(comparison) = &mut comparison {
                // Debezium does not wait per aggregate, and a short backlog would not warm up its JVM.
                debezium = comparison.speed(env, full, arguments.runs).await?;
                table::print_comparison(&runs.iter().map(|run| run.relay).collect::<Vec<_>>(), &debezium);
            }
            rows.push(table::Row { case, rtt_ms, runs, debezium });
        }
    }
    Ok(rows)
}

/// Runs each measurement once with few events, to check that the benchmark works. The figures are
/// meaningless.
pub(crate) async fn smoke() -> Result<()> {
    let mut env = BenchEnv::start(None).await?;
    env.set_rtt_ms(2)?;
    let case = Case { busy: Some(100), ..Case::new(2000) };
    throughput::drain(&env, "smoke", &case, 1, true).await.context("run the throughput benchmark")?;
    let steady = Steady { rate: 200, seconds: 1, allow_overrun: true };
    steady.measure(&env, 1, false).await.context("run the latency benchmark")?;
    polling::compare(&env, case, steady, 1, None).await.context("compare the sources")
}

fn cases(arguments: &Arguments) -> Vec<Case> {
    let events = arguments.events();
    let main = Case::new(events);
    let mut cases = vec![main];
    if arguments.all {
        cases.extend([
            Case { rows: 1000, ..main },
            Case { rows: events, ..main },
            Case { aggregates: 100_000, ..main },
            Case { bytes: 10, ..main },
            // Each case must last at least a second, or the relay's startup dominates it.
            Case { bytes: 10_000, events: events / 5, ..main },
            Case { bytes: 1_000_000, events: (events / 250).max(20), ..main },
            Case { queue: QueueKind::Classic, ..main },
            Case { queue: QueueKind::Classic, rows: 1000, ..main },
        ]);
    }
    if arguments.all || arguments.skew {
        let single = Case { aggregates: 1, ..main };
        cases.extend([
            Case { busy: Some(10), ..main },
            Case { aggregates: 100, ..main },
            Case { aggregates: 10, ..main },
            single,
            // With several events per aggregate in flight, order holds only while none is rejected.
            Case { per_key: Some(128), ..single },
            Case { per_key: Some(2048), ..single },
            Case { per_key: None, ..single },
        ]);
    }
    cases
}
