//! Consumers that the configuration describes: setting them up, watching them, and pruning.

mod apply;
mod changes;
mod deployment;
mod logins;
mod pruning;
mod sending_again;
mod served;
mod start;
mod unnamed_places;
mod watch;

use anyhow::{Context as _, Result};
use tempfile::TempPath;
use testenv::relay::Program;

/// Gives `program` a configuration file, which exists until the path is dropped.
pub(crate) fn configured(program: &Program, sections: &str) -> Result<(Program, TempPath)> {
    let file = tempfile::NamedTempFile::new()?.into_temp_path();
    std::fs::write(&file, sections)?;
    Ok((program.clone().set("config", file.to_str().context("name the file")?), file))
}
