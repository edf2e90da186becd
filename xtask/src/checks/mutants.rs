//! `cargo xtask mutants`: runs cargo-mutants on the relay's state machine to find gaps in its tests.

use std::ffi::OsString;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use crate::workspace::cargo;

/// The modules of `postrider-relay` that decide acknowledgement, ordering and quarantine.
const MODULES: [&str; 4] = ["ack", "publish", "quarantine", "relay"];

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Test only the mutants whose file or description matches this regular expression
    filter: Option<String>,
    /// Additional arguments for cargo-mutants, such as `--list` or `--shard 0/4`
    #[arg(last = true)]
    extra: Vec<OsString>,
}

pub(crate) fn run(root: &Path, arguments: &Arguments) -> Result<()> {
    let installed = cargo().args(["mutants", "--version"]).output().context("start cargo")?.status.success();
    ensure!(installed, "find cargo-mutants: install it with `cargo install --locked cargo-mutants`");
    let mut command = cargo();
    command.args(["mutants", "--package", "postrider-relay", "--output", "target"]).current_dir(root);
    for module in MODULES {
        command.arg(format!("--file=crates/relay/src/{module}.rs"));
        command.arg(format!("--file=crates/relay/src/{module}/**/*.rs"));
    }
    command.args(arguments.filter.iter().map(|filter| format!("--re={filter}")));
    // The long simulation would multiply the time that each mutant takes.
    command.args(["--cargo-test-arg=--", "--cargo-test-arg=--skip=extended::"]).args(&arguments.extra);
    let status = command.status().context("start cargo")?;
    ensure!(status.success(), "catch every mutant ({status}); see target/mutants.out");
    Ok(())
}
