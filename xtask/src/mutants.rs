//! `cargo xtask mutants`: runs cargo-mutants on the relay's state machine to find gaps in its tests.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use xtask::cli::MutantsArgs;
use xtask::workspace::cargo;

/// The modules of `postrider-relay` that decide acknowledgement, ordering and quarantine.
const MODULES: [&str; 4] = ["ack", "publish", "quarantine", "relay"];

pub(crate) fn run(root: &Path, arguments: &MutantsArgs) -> Result<()> {
    let installed = cargo().args(["mutants", "--version"]).output().context("start cargo")?.status.success();
    ensure!(installed, "find cargo-mutants: install it with `cargo install --locked cargo-mutants`");
    let mut command = cargo();
    command.args(["mutants", "--package", "postrider-relay", "--output", "target"]).current_dir(root);
    // Each mutant needs a build and a test run. Leave out the example and the doctests, do not copy installed packages, and
    // do not shrink the input of a failed property test.
    command.args(["--cargo-arg=--tests", "--gitignore=true"]).env("PROPTEST_MAX_SHRINK_ITERS", "0");
    for module in MODULES {
        command.arg(format!("--file=crates/relay/src/{module}.rs"));
        command.arg(format!("--file=crates/relay/src/{module}/**/*.rs"));
    }
    command.args(arguments.filter.iter().map(|filter| format!("--re={filter}")));
    command.args(&arguments.extra);
    let status = command.status().context("start cargo")?;
    ensure!(status.success(), "catch every mutant ({status}); see target/mutants.out");
    Ok(())
}
