//! Checks that the tests on real servers cause each finding of `docs/doctor.md`.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

/// The test files that cause findings.
const TEST_SOURCES: &[&str] = &[
    include_str!("../real/cli/shared_server.rs"),
    include_str!("../real/compatibility/owners.rs"),
    include_str!("../real/connections/pooler.rs"),
    include_str!("../real/consumers/apply.rs"),
    include_str!("../real/consumers/changes.rs"),
    include_str!("../real/consumers/pruning.rs"),
    include_str!("../real/failover/promotion.rs"),
    include_str!("../real/failover/standby_settings.rs"),
    include_str!("../real/failover/synchronous.rs"),
    include_str!("../real/gaps/untrusted_code.rs"),
    include_str!("../real/replication/streaming/obstacles.rs"),
    include_str!("../real/replication/unsendable_rows.rs"),
    include_str!("../real/messages/ambiguous_tables.rs"),
    include_str!("../real/messages/guard.rs"),
    include_str!("../real/messages/preview.rs"),
    include_str!("../real/quarantine/fired_timers.rs"),
    include_str!("../real/quarantine/timers.rs"),
    include_str!("../real/recovery/identity.rs"),
    include_str!("../real/recovery/prune.rs"),
    include_str!("../real/services/changes.rs"),
    include_str!("../real/services/mod.rs"),
    include_str!("../real/services/rollbacks.rs"),
    include_str!("../real/messages/local_times.rs"),
    include_str!("../real/doctor/broker.rs"),
    include_str!("../real/doctor/checklist.rs"),
    include_str!("../real/doctor/database.rs"),
    include_str!("../real/doctor/features.rs"),
    include_str!("../real/doctor/message_ids.rs"),
    include_str!("../real/doctor/new_brokers.rs"),
    include_str!("../real/doctor/obstacles.rs"),
    include_str!("../real/doctor/partitions.rs"),
    include_str!("../real/doctor/privileges.rs"),
    include_str!("../real/doctor/server.rs"),
    include_str!("../faults/quarantine/auto_retry.rs"),
    include_str!("../faults/rabbitmq/quorum_loss.rs"),
    include_str!("../faults/relay/spilling.rs"),
];

/// The finding codes that appear in double quotes or backticks.
fn numbers(text: &str) -> BTreeSet<&str> {
    text.split(['"', '`']).filter(|word| word.len() == 6 && word.starts_with("PR-")).collect()
}

#[test]
fn every_documented_finding_is_tested() -> Result<()> {
    let manual = include_str!("../../../../docs/doctor.md");
    let tested = TEST_SOURCES.iter().copied().flat_map(numbers).collect();
    let listed = numbers(manual);
    let mismatched: Vec<_> = listed.symmetric_difference(&tested).collect();
    ensure!(mismatched.is_empty() && listed.len() > 60, "untested or undocumented findings: {mismatched:?}");
    Ok(())
}
