//! Validates the dashboard against Grafana's TypeScript types from npm.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

const SCRIPT: &str = include_str!("schema.mjs");
const PACKAGES: [&str; 2] = ["@grafana/schema@13.2.3", "typescript@7.1.2"];

/// Fetches the types, and compiles the dashboard with them.
pub(super) fn check(dashboard: &Path) -> Result<()> {
    let temporary = tempfile::tempdir().context("create a folder")?;
    let folder = temporary.path();
    std::fs::write(folder.join("schema.mjs"), SCRIPT).context("write the script")?;
    let mut npm = Command::new("npm");
    npm.args(["install", "--ignore-scripts", "--no-audit", "--no-fund", "--prefix", "."]).args(PACKAGES);
    let installed = npm.current_dir(folder).status().context("start npm")?;
    ensure!(installed.success(), "install {}", PACKAGES.join(" and "));
    let node = Command::new("node").arg("schema.mjs").arg(dashboard).current_dir(folder).status();
    ensure!(node.context("start node")?.success(), "compile the dashboard with Grafana's types");
    println!("the dashboard is valid according to {}", PACKAGES[0]);
    Ok(())
}
