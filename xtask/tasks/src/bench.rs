//! `cargo xtask bench`: measures the relay against two baselines, `pg_recvlogical` and a bare AMQP publisher.
//!
//! A measurement fails if it loses an event or delivers an unexpected duplicate.

mod backlog;
mod busy;
mod child;
mod commands;
mod compare;
mod depth;
mod env;
mod event_cost;
pub(crate) mod http_load;
mod idle;
mod pace;
pub(crate) mod poller;
mod poller_comparison;
mod polling;
pub(crate) mod publisher;
mod quantile;
mod server_cpu;
mod session_cpu;
mod steady;
mod table;
mod throughput;
mod timers;
mod traces;
mod verify;
mod waiting;

use anyhow::{Context as _, Result, bail, ensure};
use testenv::consumer::QueueKind;
use testenv::install::{self, Servers};
use xtask::cli::{BenchArgs, Other};

use backlog::Case;
use compare::Comparison;
use env::BenchEnv;
use pace::Steady;

/// The loads at which latency is measured.
fn steady_loads(arguments: &BenchArgs) -> impl Iterator<Item = Steady> {
    let seconds = arguments.seconds.unwrap_or(if arguments.quick { 5 } else { 20 });
    arguments.rate.iter().map(move |&rate| Steady { rate, seconds, allow_overrun: false })
}

pub(crate) async fn run(arguments: BenchArgs) -> Result<()> {
    let servers = install::available_servers()?;
    ensure!(
        servers == Servers::Installed,
        "measure: the servers must run on this machine, not in a container"
    );
    let mut env = BenchEnv::start(arguments.binary.clone()).await?;
    let machine = env.machine().await?;
    println!("{machine}");
    let (events, runs) = (arguments.events(), arguments.runs);
    if arguments.busy {
        return measure_busy_database(&env, &arguments).await;
    }
    if arguments.idle {
        let steady = steady_loads(&arguments).next().context("choose a duration")?;
        return idle::measure(&env, steady.seconds, runs).await;
    }
    if arguments.traces {
        return throughput::compare_traces(&env, &Case::new(events), runs).await;
    }
    if arguments.polling {
        return compare_sources(&env, &arguments).await;
    }
    if !arguments.timers.is_empty() {
        return timers::measure(&env, &arguments.timers, |title| arguments.selects(title)).await;
    }
    if !arguments.verify.is_empty() {
        return verify::measure(&env, &arguments.verify, |title| arguments.selects(title)).await;
    }
    if arguments.commands {
        return commands::measure(&env, |title| arguments.selects(title)).await;
    }
    if !arguments.waiting.is_empty() {
        env.set_rtt_ms(arguments.rtt[0])?;
        let steady = steady_loads(&arguments).last().context("choose a rate")?;
        return waiting::measure(&env, &arguments.waiting, steady, |title| arguments.selects(title)).await;
    }
    if matches!(arguments.against, Some(Other::Poller)) {
        env.set_rtt_ms(arguments.rtt[0])?;
        let steady = steady_loads(&arguments).next().context("choose a rate")?;
        return poller_comparison::compare(&env, events, steady, runs, |title| arguments.selects(title))
            .await;
    }
    let rows = drain_all(&mut env, &arguments).await?;
    if !rows.is_empty() {
        println!("\n{machine}; runs per measurement: {runs}\n");
        table::markdown(&rows);
    }
    if arguments.against.is_none() && arguments.selects("steady") {
        for &rtt_ms in &arguments.rtt {
            env.set_rtt_ms(rtt_ms)?;
            for steady in steady_loads(&arguments) {
                table::steady(steady, rtt_ms, &steady.measure(&env, runs, arguments.skew).await?);
            }
        }
    }
    Ok(())
}

async fn compare_sources(env: &BenchEnv, arguments: &BenchArgs) -> Result<()> {
    let (events, runs) = (arguments.events(), arguments.runs);
    if arguments.selects("cost") {
        event_cost::measure(env, events / 10, runs).await?;
    }
    if arguments.selects("delivery") {
        let steady = steady_loads(arguments).last().context("choose a rate")?;
        polling::compare(env, Case::new(events), steady, runs, Some(events.saturating_mul(10))).await?;
    }
    Ok(())
}

async fn measure_busy_database(env: &BenchEnv, arguments: &BenchArgs) -> Result<()> {
    let debezium = match arguments.against {
        Some(Other::Debezium) => Comparison::prepare().await?,
        Some(Other::Poller) => bail!("compare with a poller: --busy supports only --against debezium"),
        None => None,
    };
    if arguments.selects("default") {
        throughput::compare_streaming(env, &Case::new(arguments.events()), arguments.runs).await?;
    }
    busy::measure(env, arguments.events(), debezium.as_ref(), |title| arguments.selects(title)).await
}

/// Measures each selected case at each round-trip time.
async fn drain_all(env: &mut BenchEnv, arguments: &BenchArgs) -> Result<Vec<table::Row>> {
    let mut comparison = match arguments.against {
        Some(Other::Debezium) => Comparison::prepare().await?,
        Some(Other::Poller) | None => None,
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
    let is_backlog = |title: &str| title.starts_with("backlog") && title.ends_with("10,000 aggregates");
    poller_comparison::compare(&env, case.events, steady, 1, is_backlog)
        .await
        .context("compare with a poller")?;
    busy::measure(&env, 100, None, |title| title.ends_with("one event")).await.context("run a bulk job")?;
    verify::measure(&env, &[case.events], |title| title == "all missing").await.context("measure verify")?;
    event_cost::measure(&env, 20, 1).await.context("measure the cost of an event")?;
    polling::compare(&env, case, steady, 1, None).await.context("compare the sources")
}

fn cases(arguments: &BenchArgs) -> Vec<Case> {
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
            Case { aggregates: 10, per_key: Some(128), ..main },
            Case { per_key: Some(128), ..single },
            Case { per_key: Some(2048), ..single },
            Case { per_key: None, ..single },
        ]);
    }
    cases
}
