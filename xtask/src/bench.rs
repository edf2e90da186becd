//! `cargo xtask bench`: measures the relay against two baselines, `pg_recvlogical` and a bare AMQP publisher.
//!
//! A measurement fails if it loses an event or delivers an unexpected duplicate.

mod backlog;
mod compare;
mod depth;
mod env;
pub(crate) mod http_load;
mod pace;
pub(crate) mod publisher;
mod quantile;
mod steady;
mod table;
mod throughput;

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Error, Result, ensure};
use testenv::consumer::QueueKind;
use testenv::install::Servers;

use backlog::Case;
use env::BenchEnv;
use pace::Steady;

/// Events per second for the latency runs. At the first rate events travel alone; the second uses at most
/// half of two slow cores.
const STEADY: [u32; 2] = [200, 1000];

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Use a tenth of the events
    #[arg(long)]
    quick: bool,
    /// Also vary the queue type, transaction size, payload size and number of aggregates
    #[arg(long)]
    all: bool,
    /// Number of events in the backlog
    #[arg(long, default_value_t = 100_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1000..))]
    events: u32,
    /// Number of runs per measurement; the median is reported
    #[arg(long, default_value_t = 5, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=99))]
    runs: u32,
    /// Run only the cases whose title contains this word, or `steady` for latency
    #[arg(long, value_name = "WORD")]
    only: Option<String>,
    /// Compare messages and throughput with another program instead
    #[arg(long, value_name = "PROGRAM", conflicts_with_all = ["all", "only"])]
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
    let env = BenchEnv::start().await?;
    let machine = env.machine().await?;
    println!("{machine}");
    if let Some(Other::Debezium) = arguments.against {
        return compare::debezium(&env, arguments.events(), arguments.runs).await;
    }
    let mut cases = cases(&arguments);
    cases.retain(|case| arguments.only.as_ref().is_none_or(|word| case.to_string().contains(word)));
    let mut summary = Vec::new();
    for (number, case) in (1..).zip(&cases) {
        println!("\n{case}");
        let database = format!("drain{number}");
        let readings = throughput::drain(&env, &database, case, arguments.runs, number == 1).await?;
        table::drain(&readings);
        summary.push((case.to_string(), readings));
    }
    if arguments.all {
        println!("\n{machine}; runs per measurement: {}\n", arguments.runs);
        table::markdown(&summary);
    }
    if arguments.only.as_ref().is_none_or(|word| "steady".contains(word)) {
        for rate in STEADY {
            let steady = Steady { rate, seconds: if arguments.quick { 5 } else { 20 }, allow_overrun: false };
            table::steady(steady, &steady.measure(&env, arguments.runs).await?);
        }
    }
    Ok(())
}

/// Runs each measurement once with few events, to check that the benchmark works. The figures are
/// meaningless.
pub(crate) async fn smoke() -> Result<()> {
    let env = BenchEnv::start().await?;
    let case =
        Case { queue: QueueKind::Quorum, events: 2000, rows: 1, aggregates: 100, bytes: 300, per_key: 1 };
    throughput::drain(&env, "smoke", &case, 1, true).await.context("run the throughput benchmark")?;
    let steady = Steady { rate: 200, seconds: 1, allow_overrun: true }.measure(&env, 1).await;
    steady.map(drop).context("run the latency benchmark")
}

fn cases(arguments: &Arguments) -> Vec<Case> {
    let events = arguments.events();
    let main = Case { queue: QueueKind::Quorum, events, rows: 1, aggregates: 10_000, bytes: 300, per_key: 1 };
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
            // Few aggregates limit concurrency, so these cases need fewer events.
            Case { aggregates: 100, events: events / 2, ..main },
            Case { aggregates: 1, events: events / 50, ..main },
            // With several events per aggregate in flight, order holds only while none is rejected.
            Case { aggregates: 1, events: events / 5, per_key: 64, ..main },
        ]);
    }
    cases
}
