//! Builds the workspace's test binaries and lists the tests in each.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use xtask::workspace;

use super::plain;

/// The binaries whose tests all belong to the second tier.
pub(super) const SECOND_TIER: [&str; 2] = ["clients", "extended"];

/// The only target that is built in the profile `test`, which optimises the state machine.
const SIMULATION: &str = "simulation";

/// Which test binaries to build.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Targets {
    /// Those that plain `cargo test` builds.
    Plain,
    FirstTier,
    All,
}

/// A compiled test binary.
#[derive(Debug, Default)]
pub(super) struct TestBinary {
    /// The name of the package's directory, such as `relay`.
    pub(super) package: String,
    /// The name of the integration test target, or `unit` for the tests under `src/`.
    pub(super) target: String,
    /// Whether plain `cargo test` builds the target.
    pub(super) is_plain: bool,
    pub(super) tests: Vec<String>,
    pub(super) executable: PathBuf,
    pub(super) package_dir: PathBuf,
}

/// Builds the test binaries. Except for the simulation, they reuse what the demo and other commands have built.
pub(super) fn build(root: &Path, targets: Targets) -> Result<Vec<TestBinary>> {
    let mut names = integration_tests(root, targets)?;
    names.remove(SIMULATION);
    let mut arguments = vec!["--profile=dev", "--lib", "--bins"];
    arguments.extend(names.iter().flat_map(|name| ["--test", name]));
    let mut binaries = compile(root, &arguments)?;
    binaries.extend(compile(root, &["--test", SIMULATION])?);
    Ok(binaries)
}

/// Builds the targets that `arguments` select, and lists their tests.
fn compile(root: &Path, arguments: &[&str]) -> Result<Vec<TestBinary>> {
    let mut cargo = workspace::cargo();
    cargo.args(["test", "--workspace", "--all-features", "--no-run"]).args(arguments);
    cargo.arg("--message-format=json-render-diagnostics");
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

/// The names of the selected integration test targets.
fn integration_tests(root: &Path, selected: Targets) -> Result<BTreeSet<String>> {
    let metadata = workspace::metadata(root)?;
    let packages = metadata["packages"].as_array().context("find the packages")?;
    let targets = packages.iter().filter_map(|package| package["targets"].as_array()).flatten();
    let tests = targets.filter(|target| target["kind"][0] == "test").filter(|target| match selected {
        Targets::Plain => plain::has_target(target),
        Targets::FirstTier => !SECOND_TIER.iter().any(|name| target["name"] == *name),
        Targets::All => true,
    });
    Ok(tests.filter_map(|target| target["name"].as_str()).map(str::to_owned).collect())
}

impl TestBinary {
    fn from_artifact(message: &Value) -> Option<Self> {
        let package_dir = Path::new(message["manifest_path"].as_str()?).parent()?;
        let target = &message["target"];
        Some(Self {
            package: package_dir.file_name()?.to_str()?.to_owned(),
            target: if target["kind"][0] == "test" { target["name"].as_str()? } else { "unit" }.to_owned(),
            is_plain: plain::has_target(target),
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

    /// The name of one of the binary's tests within the workspace.
    pub(super) fn label(&self, test: &str) -> String {
        format!("{}/{} {test}", self.package, self.target)
    }

    /// A command that runs the binary in its package's directory, as Cargo does.
    pub(super) fn command(&self) -> Command {
        let mut command = workspace::command(&self.executable);
        command.current_dir(&self.package_dir).stdin(Stdio::null());
        command
    }
}
