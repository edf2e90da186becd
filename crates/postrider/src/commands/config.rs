//! `postrider config`: prints the effective configuration, the defaults or a preset.

use std::process::ExitCode;

use crate::config::{self, Loaded};
use crate::output::print;

/// Prints the effective configuration with passwords masked.
pub(crate) fn config(loaded: &Loaded) -> anyhow::Result<ExitCode> {
    print(&config::effective(loaded))?;
    Ok(ExitCode::SUCCESS)
}

/// Prints the commented default file.
pub(crate) fn example() -> anyhow::Result<ExitCode> {
    print(&config::example())?;
    Ok(ExitCode::SUCCESS)
}

/// Prints a preset's file.
pub(crate) fn preset(name: &str) -> anyhow::Result<ExitCode> {
    print(&config::print_preset(name)?)?;
    Ok(ExitCode::SUCCESS)
}
