//! `cargo xtask alerts`: injects the fault behind each shipped alert and checks that it fires and then
//! resolves.
//!
//! Two relays share a slot under load, and Prometheus evaluates the rules with each minute scaled to two
//! seconds. Rare events, normal operation and a relay takeover must not fire any alert.

mod consumer;
mod fault;
mod fixture;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tokio::time::sleep;
use xtask::workspace;

use fault::Fault;
use fixture::Fixture;

/// The time allowed for an alert to fire or resolve.
const LIMIT: Duration = Duration::from_secs(180);
/// The fault-free period before and after the takeover. It corresponds to ten minutes in the rules.
const QUIET_PERIOD: Duration = Duration::from_secs(20);
/// The time between two rare events. It is not scaled, so that it exceeds the threshold for the lag.
const RARE_EVENT_INTERVAL: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The pause between two writes to the busy table.
const BUSY_INTERVAL: Duration = Duration::from_millis(20);
/// The alerts for which this command has no fault. promtool tests all of them.
const TESTED_ELSEWHERE: [&str; 6] = [
    // It takes two hosts to have two databases with one address.
    "PostriderDeploymentAmbiguous",
    // The conformance suite raises it with each consumer loop.
    "PostriderInboxHandlerHangs",
    // The test of `doctor` for partitions raises it, on a broker that serves metrics.
    "PostriderQueueBehind",
    // These relays mark no rows. The tests of marking check its counter.
    "PostriderRowsLeftOut",
    // These relays have no described consumers. The tests of pruning check its gauges.
    "PostriderPruningHeldBack",
    // The test of watching consumers checks its gauge.
    "PostriderInboxUnreadable",
];
const RULES: &str = "crates/postrider/dist/prometheus/postrider.rules.yml";

pub(crate) async fn run(root: &Path) -> Result<()> {
    let binary = workspace::build_relay(root)?;
    let example = consumer::build(root)?;
    let mut fixture = Fixture::new(root, &binary, &example).await?;
    println!("{:<58} {:>7} {:>7}  alerts", "fault", "fired", "cleared");
    let result = run_faults(&mut fixture).await;
    result.with_context(|| format!("check the alerts; the relays' logs:\n{}", fixture.logs()))?;
    let rules = std::fs::read_to_string(root.join(RULES)).context("read the rules")?;
    let names = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    let seen: BTreeSet<_> = Fault::ALL.iter().flat_map(|fault| fault.raises()).copied().collect();
    let unseen: Vec<_> =
        names.filter(|name| !seen.contains(name) && !TESTED_ELSEWHERE.contains(name)).collect();
    ensure!(unseen.is_empty(), "raise every alert: there is no fault for {}", unseen.join(", "));
    Ok(())
}

async fn run_faults(fixture: &mut Fixture) -> Result<()> {
    for number in 0..2 {
        fixture.prometheus.wait_read(number, LIMIT).await?;
    }
    let raised = watch_rare_events(fixture).await?;
    println!("{:<58} {:>7} {:>7}  {}", "none; one event a minute beside a busy table", "", "", list(&raised));
    ensure!(raised.is_empty(), "verify that no alert fires while events are rare");
    fixture.start_load().await?;
    let mut raised = watch(fixture, QUIET_PERIOD).await?;
    fixture.kill_active_relay().await?;
    raised.extend(watch(fixture, QUIET_PERIOD).await?);
    println!("{:<58} {:>7} {:>7}  {}", "none; a relay is killed, another takes over", "", "", list(&raised));
    ensure!(raised.is_empty(), "verify that no alert fires during normal operation");
    for fault in Fault::ALL {
        let began = Instant::now();
        fault.inject(fixture).await.with_context(|| format!("inject the fault: {}", fault.description()))?;
        let mut seen = BTreeSet::new();
        let wanted: BTreeSet<String> = fault.raises().iter().map(|name| (*name).to_owned()).collect();
        while !wanted.is_subset(&seen) {
            ensure!(began.elapsed() < LIMIT, "trigger {}: only these fired: {}", list(&wanted), list(&seen));
            seen.extend(fixture.prometheus.alerts().await?);
            sleep(POLL_INTERVAL).await;
        }
        let raised = began.elapsed();
        fault.fix(fixture).await.with_context(|| format!("fix the fault: {}", fault.description()))?;
        let fixed = Instant::now();
        loop {
            let left = fixture.prometheus.alerts().await?;
            if left.is_empty() {
                break;
            }
            ensure!(fixed.elapsed() < LIMIT, "clear all alerts: still firing: {}", list(&left));
            seen.extend(left);
            sleep(POLL_INTERVAL).await;
        }
        let [raised, silent] = [raised, fixed.elapsed()].map(|time| format!("{:.0} s", time.as_secs_f64()));
        println!("{:<58} {raised:>7} {silent:>7}  {}", fault.description(), list(&seen));
    }
    Ok(())
}

/// Collects the alerts that fire around two events, while another table is written all the time.
async fn watch_rare_events(fixture: &Fixture) -> Result<BTreeSet<String>> {
    let sql = fixture.env.sql().await?;
    sql.batch_execute("create table busy (n integer)").await?;
    let mut raised = BTreeSet::new();
    for pause in [RARE_EVENT_INTERVAL, QUIET_PERIOD] {
        sql.batch_execute("select postrider.emit('order', 'rare', 'placed', '{}')").await?;
        let written = Instant::now();
        while written.elapsed() < pause {
            sql.batch_execute("insert into busy select generate_series(1, 100)").await?;
            raised.extend(fixture.prometheus.alerts().await?);
            sleep(BUSY_INTERVAL).await;
        }
    }
    Ok(raised)
}

/// Collects the alerts that fire during `time`.
async fn watch(fixture: &Fixture, time: Duration) -> Result<BTreeSet<String>> {
    let end = Instant::now() + time;
    let mut raised = BTreeSet::new();
    while Instant::now() < end {
        raised.extend(fixture.prometheus.alerts().await?);
        sleep(POLL_INTERVAL).await;
    }
    Ok(raised)
}

/// Formats alert names without their common prefix.
fn list(alerts: &BTreeSet<String>) -> String {
    let names: Vec<_> = alerts.iter().map(|name| name.trim_start_matches("Postrider")).collect();
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}
