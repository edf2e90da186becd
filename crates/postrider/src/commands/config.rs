//! `postrider config`: the configuration as text.

use std::process::ExitCode;

use crate::config::{self, Loaded};
use crate::output::table::say;

/// Prints what holds, secrets masked.
pub(crate) fn config(loaded: &Loaded) -> anyhow::Result<ExitCode> {
    say(&config::effective(loaded))?;
    Ok(ExitCode::SUCCESS)
}

/// Prints the commented default file.
pub(crate) fn example() -> anyhow::Result<ExitCode> {
    say(&config::example())?;
    Ok(ExitCode::SUCCESS)
}

/// Prints a preset's file.
pub(crate) fn preset(name: &str) -> anyhow::Result<ExitCode> {
    say(&config::print_preset(name)?)?;
    Ok(ExitCode::SUCCESS)
}
