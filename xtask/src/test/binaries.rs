//! Builds the workspace's test binaries and lists the tests in each.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::workspace;

/// A compiled test binary.
#[derive(Debug, Default)]
pub(super) struct TestBinary {
    /// The name of the package's directory, such as `relay`.
    pub(super) package: String,
    /// The name of the integration test target, or `unit` for the tests under `src/`.
    pub(super) target: String,
    pub(super) tests: Vec<String>,
    pub(super) executable: PathBuf,
    pub(super) package_dir: PathBuf,
}

/// Builds all test binaries. Both tiers use this same Cargo command, so the second one compiles nothing again.
pub(super) fn build(root: &Path) -> Result<Vec<TestBinary>> {
    let mut cargo = workspace::cargo();
    cargo.args([
        "test",
        "--workspace",
        "--all-features",
        "--no-run",
        "--message-format=json-render-diagnostics",
    ]);
    let output = cargo.current_dir(root).stderr(Stdio::inherit()).output().context("start cargo")?;
    ensure!(output.status.success(), "build the tests");
    let mut binaries = Vec::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let message: Value = serde_json::from_str(line).context("parse Cargo's output")?;
        if message["profile"]["test"] == true && message["executable"].is_string() {
            let mut binary = TestBinary::from_artifact(&message).with_context(|| format!("parse {line}"))?;
            binary.tests = binary.list()?;
            binaries.push(binary);
        }
    }
    Ok(binaries)
}

impl TestBinary {
    fn from_artifact(message: &Value) -> Option<Self> {
        let package_dir = Path::new(message["manifest_path"].as_str()?).parent()?;
        let target = &message["target"];
        Some(Self {
            package: package_dir.file_name()?.to_str()?.to_owned(),
            target: if target["kind"][0] == "test" { target["name"].as_str()? } else { "unit" }.to_owned(),
            tests: Vec::new(),
            executable: message["executable"].as_str()?.into(),
            package_dir: package_dir.to_owned(),
        })
    }

    fn list(&self) -> Result<Vec<String>> {
        let output = self.command().args(["--list", "--format=terse"]).output().context("list tests")?;
        ensure!(output.status.success(), "list the tests of {}", self.executable.display());
        let listing = String::from_utf8_lossy(&output.stdout);
        Ok(listing.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
    }

    /// A command that runs the binary in its package's directory, as Cargo does.
    pub(super) fn command(&self) -> Command {
        let mut command = workspace::command(&self.executable);
        command.current_dir(&self.package_dir).stdin(Stdio::null());
        command
    }
}
