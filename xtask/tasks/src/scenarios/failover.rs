//! `cargo xtask failover`: checks that delivery continues through Patroni promotions without an operator.
//!
//! Three PostgreSQL servers under Patroni, etcd, three RabbitMQ nodes and two relays run on loopback under constant
//! load. Rounds alternate between a switchover and killing the primary. Two rounds in three then also kill the active
//! relay or a RabbitMQ node. No `postrider` command other than `run` is used after the setup.

mod balancer;
mod fixture;
mod patroni;

use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::oracle::{Fault, Truth, judge};
use testenv::writer::BulkWriter;
use testenv::{LIMIT, Sql};
use xtask::cli::FailoverArgs;
use xtask::workspace;

use fixture::Fixture;

pub(crate) async fn run(root: &Path, arguments: FailoverArgs) -> Result<()> {
    let mut fixture =
        Fixture::start(&workspace::build_relay(root)?, arguments.rate, arguments.synchronous).await?;
    let result = run_rounds(&mut fixture, arguments.rounds).await;
    let logs = root.join("target/failover");
    fixture.save_logs(&logs)?;
    println!("logs: {}", logs.display());
    result
}

async fn run_rounds(fixture: &mut Fixture, rounds: u32) -> Result<()> {
    let bulk = BulkWriter::start(&fixture.admin_url).await?;
    fixture.restore().await.context("start the relays")?;
    println!("round  fault           promotion to delivery  second fault");
    let mut delays = Vec::new();
    for round in 1..=rounds {
        delays.push(run_round(fixture, round).await.with_context(|| format!("complete round {round}"))?);
    }
    delays.sort();
    let median = (delays[(delays.len() - 1) / 2] + delays[delays.len() / 2]) / 2;
    println!("promotion to delivery: median {median:.2?}, maximum {:.2?}", delays[delays.len() - 1]);
    println!("{} bulk jobs were committed", bulk.stop().await?);
    verify(fixture).await
}

/// Returns the time from the promotion to the first delivery of an event committed on the new primary.
async fn run_round(fixture: &mut Fixture, round: u32) -> Result<Duration> {
    let before = (fixture.recoveries(), fixture.proofs());
    let (fault, promoted_at) = if round % 2 == 1 {
        ("switchover", fixture.patroni.switch_over().await?)
    } else {
        ("primary killed", fixture.patroni.kill_primary().await?)
    };
    let delay = fixture.time_to_delivery(promoted_at).await?;
    let second_fault = match round % 3 {
        1 => "none",
        2 => fixture.kill_active_relay().await.map(|()| "active relay killed")?,
        _ => fixture.kill_broker_node().await.map(|()| "RabbitMQ node killed")?,
    };
    println!("{round:>5}  {fault:<15} {:>19.2} s  {second_fault}", delay.as_secs_f64());
    fixture.restore().await?;
    if fixture.recoveries() > before.0 {
        ensure!(fixture.proofs() == before.1, "avoid a needless recovery: a relay had proven the slot");
        let is_needed = fixture.patroni.has_lacked_snapshot_or_wal().await?;
        ensure!(
            is_needed,
            "avoid a needless recovery: the log of the new primary shows no fault of its slot"
        );
    }
    Ok(delay)
}

/// Checks all deliveries against the events that exist on the final primary.
async fn verify(fixture: &mut Fixture) -> Result<()> {
    fixture.writer.stop().await?;
    let truth = Truth::of_ledger(&*Sql::connect(&fixture.admin_url).await?).await?;
    let deliveries = fixture.finish(&truth, LIMIT).await?;
    if let Some(commits) = fixture.promised_commits() {
        let surviving: HashSet<&str> = truth.events().map(|event| &*event.id).collect();
        let lost: Vec<_> = commits.iter().filter(|id| !surviving.contains(id.as_str())).collect();
        ensure!(lost.is_empty(), "keep the events of synchronous commits: a failover has lost {lost:?}");
    }
    let recoveries = fixture.recoveries();
    println!("{recoveries} automatic recoveries");
    let truth = if recoveries > 0 { truth.with_backfills() } else { truth };
    // A standby's copy of the slot lags behind the primary's, so acknowledged events may be sent again.
    let mut verdict = judge(&truth, &deliveries, &[Fault { arrived: 0, persisted: 0.into() }]);
    let lost_commits = verdict.ghosts.len();
    // Only with asynchronous replication may a killed primary lose events that were published.
    if fixture.promised_commits().is_none() {
        verdict.ghosts.clear();
    }
    println!("{verdict}{lost_commits} delivered events did not survive a failover");
    verdict.expect_clean()
}
