//! Consumers that the configuration describes: setting them up, and pruning.

mod apply;
mod deployment;
mod pruning;

use anyhow::{Context as _, Result};
use tempfile::TempPath;
use testenv::relay::Program;

/// Gives `program` a configuration file, which exists until the path is dropped.
pub(crate) fn configured(program: &Program, sections: &str) -> Result<(Program, TempPath)> {
    let file = tempfile::NamedTempFile::new()?.into_temp_path();
    std::fs::write(&file, sections)?;
    Ok((program.clone().set("config", file.to_str().context("name the file")?), file))
}
