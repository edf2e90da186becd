//! What `doctor` finds: each thing is brought about on real servers, what it prints is carried out, and it is gone.

mod broker;
mod database;
mod fixture;
mod privileges;
mod server;

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};

/// Where findings are provoked, besides a cluster's.
const PROVOKED: [&str; 6] = [
    include_str!("../replication/encodings.rs"),
    include_str!("broker.rs"),
    include_str!("database.rs"),
    include_str!("privileges.rs"),
    include_str!("server.rs"),
    include_str!("../../faults/rabbitmq/quorum_loss.rs"),
];

/// The numbers in a text, which may stand in quotation marks of any kind.
fn numbers(text: &str) -> BTreeSet<&str> {
    text.split(['"', '`']).filter(|word| word.len() == 6 && word.starts_with("PR-")).collect()
}

#[test]
fn every_finding_of_the_manual_is_provoked() -> Result<()> {
    let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/README.md");
    let manual = std::fs::read_to_string(manual).context("read the manual")?;
    let provoked = PROVOKED.into_iter().flat_map(numbers).collect();
    let listed = numbers(&manual);
    let without: Vec<_> = listed.symmetric_difference(&provoked).collect();
    ensure!(without.is_empty() && listed.len() > 60, "provoke each finding, and no others: {without:?}");
    Ok(())
}
