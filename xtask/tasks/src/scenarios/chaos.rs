//! `cargo xtask chaos`: injects a seeded sequence of faults into the servers, network and relay under
//! constant load.
//!
//! Afterwards the quarantine is retried and the queue is drained. The oracle then checks for lost,
//! uncommitted, reordered, altered and wrongly duplicated events, and for scheduled events that were early or
//! cancelled.
//!
//! A second phase runs [`testenv::maintenance`] in its own database, because gaps do not preserve order.

mod duplicates;
mod fault;
mod fixture;
mod inject;
mod quarantine;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use testenv::Source;
use testenv::oracle::{Quarantine, judge};
use testenv::writer::{BulkWriter, Load, Reminders, Writer};
use tokio::time::sleep;
use xtask::cli::ChaosArgs;
use xtask::workspace;

use fault::{Fault, Sequence};
use fixture::{Fixture, LIMIT};

/// The time allowed for delivering outstanding events after the last fault.
const DRAIN_LIMIT: Duration = Duration::from_secs(180);

pub(crate) async fn run(root: &Path, arguments: ChaosArgs) -> Result<()> {
    let binary = match &arguments.binary {
        Some(path) => path.canonicalize().with_context(|| format!("find {}", path.display()))?,
        None => workspace::build_relay(root)?,
    };
    let source: Source = arguments.source.parse()?;
    let seed = arguments.seed.unwrap_or_else(|| fastrand::u64(..1 << 32));
    println!("chaos: source {source}, seed {seed}, {} minutes of faults", arguments.minutes);
    let mut fixture = Fixture::new(&binary, source, arguments.spill_bytes).await?;
    let result = run_faults(&mut fixture, seed, &arguments).await;
    if let Err(error) = result {
        let logs = fixture.save_logs(seed)?;
        bail!(
            "{error:#}\nreplay it with --source {source} --seed {seed}; the logs are in {}",
            logs.display()
        );
    }
    let env =
        testenv::TestEnv::with_source(fixture.pair.scope("maintenance").await?, &binary, source).await?;
    let rounds = usize::try_from(arguments.minutes.div_ceil(10))?;
    let events = testenv::maintenance::run(&env, seed, rounds).await?;
    println!("migrations, pruning and recovery: {rounds} rounds, all {events} events delivered");
    Ok(())
}

async fn run_faults(fixture: &mut Fixture, seed: u64, arguments: &ChaosArgs) -> Result<()> {
    let bulk = BulkWriter::start(&fixture.env.scope.admin_url()).await?;
    fixture.start()?;
    fixture.relay().wait_ready(LIMIT).await?;
    let load = Load {
        orders: 100,
        events: 1..=6,
        deferred: 0.3,
        transactions_per_second: Some(f64::from(arguments.rate)),
        seed,
        ..Load::default()
    };
    Load::create_constraints(&*fixture.env.sql().await?).await?;
    let mut writer = fixture.env.write(&load);
    let reminders = Reminders::start(&fixture.env.scope.admin_url(), seed).await?;
    fixture.consume().await?;
    let began = Instant::now();
    let end = Duration::from_secs(60 * arguments.minutes);
    let mut faults = Vec::new();
    let mut has_deferred_trigger = false;
    for fault in Sequence::new(seed).take_while(|_| began.elapsed() < end) {
        sleep(fault.pause).await;
        faults.push(fault);
        let number = faults.len();
        println!("{:7.1} s  {number:>3}  {fault}", began.elapsed().as_secs_f64());
        inject::inject(fixture, number, &fault)
            .await
            .with_context(|| format!("survive fault {number}: {fault}"))?;
        fixture.ensure_running()?;
        if fault.recovers {
            // If every aggregate is quarantined, only a successful retry can end a hold.
            quarantine::retry(&fixture.env).await?;
            let ready = fixture.relay().wait_ready(LIMIT).await;
            ready.with_context(|| format!("be ready again after fault {number}: {fault}"))?;
            if !has_deferred_trigger && began.elapsed() > end / 2 {
                Load::create_deferred_trigger(&*fixture.env.sql().await?).await?;
                has_deferred_trigger = true;
            }
        }
    }
    println!("{:7.1} s       no more faults", began.elapsed().as_secs_f64());
    reminders.stop().await?;
    println!("{} bulk jobs were committed", bulk.stop().await?);
    settle(fixture, &mut writer, &faults).await
}

/// Stops the writer after a few more events, waits for all deliveries and runs the oracle.
async fn settle(fixture: &mut Fixture, writer: &mut Writer, faults: &[Fault]) -> Result<()> {
    writer.wait_events(100, LIMIT).await?;
    writer.stop().await?;
    let began = Instant::now();
    fixture.wait_caught_up(DRAIN_LIMIT).await?;
    let parked = quarantine::release(&fixture.env, DRAIN_LIMIT).await?;
    println!("all outstanding events were delivered after {:.1?}", began.elapsed());
    let truth = fixture.env.truth().await?;
    let deliveries = fixture.empty().await?;
    let mut verdict = judge(&truth, &deliveries, &[]);
    let mut ids = quarantine::ids(&fixture.env).await?;
    let stored = Quarantine::read(&*fixture.env.sql().await?, fixture.env.name()).await?;
    ids.extend(stored.ever_spilled().iter().cloned());
    let (again, forbidden) = verdict.forbidden.into_iter().partition(|copy| ids.contains(&copy.message_id));
    verdict.forbidden = forbidden;
    let again: Vec<_> = again;
    println!("{verdict}");
    println!("duplicates by kind of fault:");
    for (kind, cost) in duplicates::by_kind(faults, &deliveries) {
        println!("{:>7}  after {:>2} x {kind} (at most {})", cost.duplicates, cost.faults, cost.most);
    }
    let spilled = stored.ever_spilled().len();
    println!(
        "{parked} events were quarantined and {spilled} spilled; they caused {} duplicates",
        again.len()
    );
    println!("peak memory of the relay: {} MiB", fixture.peak_bytes() >> 20);
    verdict.expect_clean()?;
    fixture.relay().wait_ready(LIMIT).await?;
    fixture.end().await
}
