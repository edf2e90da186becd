//! A consumer catches up by itself after a fault, while its traffic continues.
//!
//! The consumer reaches PostgreSQL through a proxy whose delay sets its speed, so the machine's speed hardly matters.
//! The scenario measures that speed, publishes at 70 % of it, and goes through a seeded series of [`Fault`]s. After
//! each, the backlog must return to its earlier level and every effect must be single and in order. The consumer must
//! be ready while it works, and must not stay ready while it does not. Its sessions on the server must stay bounded, and a
//! [`Neighbour`](crate::neighbour::Neighbour) with the same role must not be harmed. Half of the loops share a pgbouncer
//! with their neighbour, and an adapter shares its pool.
//!
//! | Variable | Effect |
//! | --- | --- |
//! | `CONFORMANCE_LOOP` | Runs only these loops, and only their adapters |
//! | `CONFORMANCE_ADAPTER` | Runs only these adapters, such as `django,sqlx` |
//! | `TRAFFIC_SEED` | Decides which consumer meets which faults, and in what order. The default is 0. |
//! | `TRAFFIC_FAULT` | Keeps only the faults whose names contain one of these words, such as `Standby,Silence` |
//!
//! With `--nocapture`, the tests print how long each recovery took.

mod faults;
mod run;

use std::panic::AssertUnwindSafe;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use fastrand::Rng;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use testenv::{Addresses, Postgres, PostgresOptions};
use tokio::time::Instant;

use self::faults::Fault;
use self::run::{Run, WORKERS};
use crate::adapters::Adapter;
use crate::env::{ORDERED, TestEnv, shared_servers};
use crate::loops::{Loop, Subject};
use crate::modes::{Mode, Variant};
use crate::neighbour;
use crate::project::Language;

const BATCH_SIZES: [usize; 2] = [1, 4];

/// One consumer and the faults that it meets.
struct Series {
    subject: Subject,
    faults: Vec<Fault>,
}

/// The short form. Every loop has a busy aggregate, and the other faults are divided among the loops.
#[tokio::test]
async fn loops_catch_up_after_some_faults() -> Result<()> {
    let mut random = Rng::with_seed(seed()?);
    let mut turns = [0, 1, 2, 3, 4, 5];
    random.shuffle(&mut turns);
    let series = Loop::selected()?.into_iter().map(|kind| {
        let turn = turns[kind as usize];
        let mut faults = vec![Fault::OUTAGES[0], Fault::OUTAGES[turn / 2], Fault::OTHERS[turn]];
        faults.dedup();
        Series::new(kind, Variant::Plain, BATCH_SIZES[turn % 2], turn < 3, faults)
    });
    check(series.collect()).await
}

#[tokio::test]
async fn every_loop_catches_up_after_every_fault() -> Result<()> {
    check_every_fault(Loop::ALL.map(|kind| (kind, Variant::Plain)).into()).await
}

#[tokio::test]
async fn every_adapter_catches_up_after_every_fault() -> Result<()> {
    let all = || Adapter::ALL.map(|adapter| adapter.name).join(",") + ",sqlx";
    let names = std::env::var("CONFORMANCE_ADAPTER").unwrap_or_else(|_| all());
    check_every_fault(names.split(',').map(driver_of_adapter).collect::<Result<_>>()?).await
}

pub(super) fn driver_of_adapter(name: &str) -> Result<(Loop, Variant)> {
    if name == "sqlx" {
        return Ok((Loop::Rust, Variant::Sqlx));
    }
    let adapter = Adapter::parse(name)?;
    let kind = match adapter.language {
        Language::Python if name.ends_with("asyncio") => Loop::Asyncio,
        Language::Python => Loop::Python,
        Language::TypeScript => Loop::TypeScript,
        Language::Go => Loop::Go,
        Language::Java => Loop::Java,
        Language::CSharp => bail!("the C# library has no loop"),
    };
    Ok((kind, Variant::Adapter(adapter)))
}

/// The long form. Each driver runs with and without batches. Both meet every outage, and divide the other faults.
async fn check_every_fault(drivers: Vec<(Loop, Variant)>) -> Result<()> {
    let selected = Loop::selected()?;
    let mut series = Vec::new();
    for (kind, variant) in drivers.into_iter().filter(|(kind, _)| selected.contains(kind)) {
        // A driver's series does not depend on which other drivers are selected.
        let own: u64 = format!("{kind:?}{variant:?}").bytes().map(u64::from).sum();
        let mut random = Rng::with_seed(seed()?.wrapping_add(own));
        let mut others = Fault::OTHERS;
        random.shuffle(&mut others);
        // An adapter's driver prepares statements, which PgBouncer supports only since version 1.21.
        let pooled_size = matches!(variant, Variant::Plain).then(|| BATCH_SIZES[random.usize(..2)]);
        for (batch_size, share) in BATCH_SIZES.into_iter().zip(others.chunks(others.len() / 2)) {
            let mut faults = [&Fault::OUTAGES, share].concat();
            random.shuffle(&mut faults);
            series.push(Series::new(kind, variant, batch_size, pooled_size == Some(batch_size), faults));
        }
    }
    check(series).await
}

fn seed() -> Result<u64> {
    std::env::var("TRAFFIC_SEED").map_or(Ok(0), |seed| seed.parse().context("TRAFFIC_SEED must be a number"))
}

/// Runs all series side by side, on a primary and a standby of their own.
async fn check(mut all: Vec<Series>) -> Result<()> {
    all.retain(|series| !series.faults.is_empty());
    ensure!(!all.is_empty(), "the variables select no consumer or no fault");
    // A build would disturb the measurements. If one fails, its series reports the error when it starts the driver.
    join_all(all.iter().map(|series| series.subject.build())).await;

    let mut options = PostgresOptions::for_sharing();
    options.settings.push(("max_connections".to_owned(), "500".to_owned()));
    let primary = Postgres::start(options).await?;
    let servers = Addresses { postgres_port: primary.port(), ..shared_servers().await? };
    let mut envs = Vec::new();
    for _ in &all {
        let env = TestEnv::at(servers.clone(), ORDERED).await?;
        env.execute(faults::SCHEMA).await?;
        env.execute(neighbour::SCHEMA).await?;
        envs.push(env);
    }
    let mut standby = primary.base_backup().await?;
    standby.write("data/standby.signal", "")?;
    standby.start_again().await?;

    let runs = all.iter().zip(envs).map(async |(series, env)| {
        let result = AssertUnwindSafe(series.run(env, standby.port())).catch_unwind().await;
        let error = result.unwrap_or_else(|_| Err(anyhow!("an assertion failed"))).err()?;
        let failure = format!("{}: failed: {error:#}", series.name());
        eprintln!("{failure}");
        Some(failure)
    });
    let failures: Vec<_> = join_all(runs).await.into_iter().flatten().collect();
    ensure!(failures.is_empty(), "with TRAFFIC_SEED={}:\n{}", seed()?, failures.join("\n"));
    Ok(())
}

impl Series {
    fn new(kind: Loop, variant: Variant, batch_size: usize, pooled: bool, mut faults: Vec<Fault>) -> Self {
        if let Ok(words) = std::env::var("TRAFFIC_FAULT") {
            faults.retain(|fault| words.split(',').any(|word| format!("{fault:?}").contains(word)));
        }
        let mode = Mode { workers: WORKERS as usize, batch_size, prefetch: 32, pooled, variant };
        Self { subject: Subject { kind, mode }, faults }
    }

    fn name(&self) -> String {
        let Subject { kind, mode } = self.subject;
        let pooler = if mode.pooled { ", PgBouncer" } else { "" };
        format!("{kind:?} {:?}, batch size {}{pooler}", mode.variant, mode.batch_size)
    }

    async fn run(&self, env: TestEnv, standby_port: u16) -> Result<()> {
        let mut run = Run::start(self.subject, env, self.name()).await?;
        for fault in &self.faults {
            run.settle(fault.aggregates()).await?;
            run.report(&format!("begins {fault:?}"));
            let begun = Instant::now();
            let result = fault.inject_and_recover(&mut run, standby_port).await;
            result.with_context(|| format!("{fault:?}"))?;
            run.report(&format!("caught up {:.0?} after the start of {fault:?}", begun.elapsed()));
        }
        run.finish().await
    }
}
