//! `cargo xtask fuzz`: feeds mutated pgoutput recordings to the relay's state machine.
//!
//! This runs the fuzz test of `postrider-relay` for longer than the few thousand inputs of a normal test run.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use crate::workspace::cargo;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// How long to run
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// The first seed; each input uses the next one
    #[arg(long, conflicts_with = "only")]
    seed: Option<u64>,
    /// Replay only the input with this seed
    #[arg(long, value_name = "SEED")]
    only: Option<u64>,
}

pub(crate) fn run(root: &Path, arguments: &Arguments) -> Result<()> {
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
