//! `cargo xtask fuzz`: feeds mutated pgoutput recordings to the relay's state machine.
//!
//! This runs the fuzz test of `postrider-relay` for longer than the few thousand inputs of a normal test run.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use xtask::cli::FuzzArgs;
use xtask::workspace::cargo;

pub(crate) fn run(root: &Path, arguments: &FuzzArgs) -> Result<()> {
    let mut command = cargo();
    command
        .args(["test", "--quiet", "--package", "postrider-relay", "--test", "simulation"])
        .args(["--", "fuzz::", "--nocapture"])
        .current_dir(root);
    if let Some(seed) = arguments.only {
        command.env("FUZZ_SEED", seed.to_string());
    } else {
        // Each run explores new inputs. The seed is printed so that the run can be repeated.
        let seed = arguments.seed.unwrap_or_else(|| fastrand::u64(..1 << 48));
        println!("fuzz: {} s from seed {seed} on", arguments.seconds);
        command.env("FUZZ_SECONDS", arguments.seconds.to_string()).env("FUZZ_FROM", seed.to_string());
    }
    ensure!(
        command.status().context("start cargo")?.success(),
        "pass the fuzz test: `cargo xtask fuzz --only SEED` replays the seed above"
    );
    Ok(())
}
