//! Each `doctor` finding is caused on real servers and must disappear when its fix is applied.

mod broker;
mod database;
mod documented_fixes;
mod features;
mod fixture;
mod message_ids;
mod new_brokers;
mod obstacles;
mod other_tools;
mod partitions;
mod privileges;
mod queue_settings;
mod server;
mod shared_objects;

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

/// The test files that cause findings.
const TEST_SOURCES: &[&str] = &[
    include_str!("../compatibility/owners.rs"),
    include_str!("../connections/pooler.rs"),
    include_str!("../failover/promotion.rs"),
    include_str!("../failover/standby_settings.rs"),
    include_str!("../failover/synchronous.rs"),
    include_str!("../gaps/untrusted_code.rs"),
    include_str!("../replication/unsendable_rows.rs"),
    include_str!("../messages/preview.rs"),
    include_str!("../quarantine/fired_timers.rs"),
    include_str!("../quarantine/timers.rs"),
    include_str!("../recovery/prune.rs"),
    include_str!("../services/changes.rs"),
    include_str!("../services/mod.rs"),
    include_str!("../services/rollbacks.rs"),
    include_str!("../messages/local_times.rs"),
    include_str!("broker.rs"),
    include_str!("database.rs"),
    include_str!("features.rs"),
    include_str!("message_ids.rs"),
    include_str!("new_brokers.rs"),
    include_str!("obstacles.rs"),
    include_str!("partitions.rs"),
    include_str!("privileges.rs"),
    include_str!("server.rs"),
    include_str!("../../faults/quarantine/auto_retry.rs"),
    include_str!("../../faults/rabbitmq/quorum_loss.rs"),
    include_str!("../../faults/relay/spilling.rs"),
];

/// The finding codes that appear in double quotes or backticks.
fn numbers(text: &str) -> BTreeSet<&str> {
    text.split(['"', '`']).filter(|word| word.len() == 6 && word.starts_with("PR-")).collect()
}

#[test]
fn every_documented_finding_is_tested() -> Result<()> {
    let manual = documented_fixes::manual()?;
    let tested = TEST_SOURCES.iter().copied().flat_map(numbers).collect();
    let listed = numbers(&manual);
    let mismatched: Vec<_> = listed.symmetric_difference(&tested).collect();
    ensure!(mismatched.is_empty() && listed.len() > 60, "untested or undocumented findings: {mismatched:?}");
    Ok(())
}
