//! Measures how fast Debezium drains the backlog of a throughput case.

use std::time::Duration;

use anyhow::{Context as _, Result};
use testenv::debezium::{Connector, Debezium};
use testenv::relay::Usage;
use testenv::{Sql, Worker};

use crate::bench::backlog::{Case, DEBEZIUM_OUTBOX};
use crate::bench::depth::Depth;
use crate::bench::env::{BenchEnv, EXCHANGE};
use crate::bench::throughput::Reading;

pub(super) const DATABASE: &str = "speed";
/// Larger batches and a shorter poll interval, which are faster than Debezium's defaults.
const TUNED: [(&str, &str); 3] =
    [("max.batch.size", "16384"), ("max.queue.size", "65536"), ("poll.interval.ms", "5")];

/// Writes the backlog once and drains it `runs` times.
pub(super) async fn drain(
    env: &BenchEnv,
    debezium: &Debezium,
    sql: &Sql,
    case: &Case,
    runs: u32,
) -> Result<Vec<Reading>> {
    let slots: Vec<_> = (1..=runs).map(|run| format!("debezium{run}")).collect();
    for slot in &slots {
        create_slot(sql, slot).await?;
    }
    case.write(sql, DEBEZIUM_OUTBOX).await?;
    let mut readings = Vec::new();
    for (run, slot) in (1..).zip(&slots) {
        let queue = env.queue(case.queue).await?;
        let depth = Depth::open(queue.url(), queue.name()).await?;
        env.wait_idle().await?;
        let engine = start(env, debezium, DATABASE, slot)?;
        let reading =
            async { measure(env, case, engine.pid(), env.walsender(sql, slot).await?, &depth).await };
        let reading =
            reading.await.with_context(|| format!("Debezium's log:\n{}", engine.log().join("\n")))?;
        engine.kill().await?;
        queue.delete().await?;
        eprintln!("run {run} of {runs}: Debezium: {reading}");
        readings.push(reading);
    }
    Ok(readings)
}

pub(super) async fn create_slot(sql: &Sql, slot: &str) -> Result<()> {
    let create = "select pg_create_logical_replication_slot($1, 'pgoutput')";
    sql.execute(create, &[&slot]).await.context("create a slot").map(drop)
}

pub(super) fn start(env: &BenchEnv, debezium: &Debezium, database: &str, slot: &str) -> Result<Worker> {
    let connector = Connector {
        database,
        slot,
        publication: "debezium",
        exchange: EXCHANGE,
        format: "simplestring",
        properties: &TUNED,
    };
    debezium.start_with_broker(&env.pair, &env.broker_url(), &connector)
}

/// Measures from the first message in the queue to the last, which excludes the start of the JVM.
async fn measure(env: &BenchEnv, case: &Case, engine: u32, walsender: u32, depth: &Depth) -> Result<Reading> {
    let usage = || anyhow::Ok((Usage::of(engine)?, Usage::of(walsender)?.cpu, env.broker_cpu()?));
    let began = depth.first_arrival().await?;
    let (own, sender, broker) = usage()?;
    let events_per_s = depth.fill_since(began, case.events).await?;
    let (own_after, sender_after, broker_after) = usage()?;
    let per_event = |after: Duration, before| case.us_per_event(after.saturating_sub(before));
    let peak_rss = u32::try_from(own_after.peak_rss_bytes / 1024).context("measure the memory")?;
    Ok(Reading {
        events_per_s,
        own_us: per_event(own_after.cpu, own.cpu),
        walsender_us: per_event(sender_after, sender),
        broker_us: per_event(broker_after, broker),
        peak_rss_mib: f64::from(peak_rss) / 1024.0,
        ..Reading::default()
    })
}
