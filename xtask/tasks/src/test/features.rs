//! Selects the features with which the workspace is tested and linted.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use xtask::workspace;

/// The feature for sqlx 0.9, and the minor version of Rust that it needs.
const SQLX_0_9: (&str, u32) = ("sqlx-0_9", 94);

/// Returns the argument for Cargo. It turns on every feature of the workspace in `root` that the installed Rust can build.
pub(super) fn argument(root: &Path) -> Result<String> {
    let (newest_feature, needed_rust) = SQLX_0_9;
    let output = Command::new("rustc").arg("--version").output();
    let minor =
        output.ok().and_then(|it| String::from_utf8_lossy(&it.stdout).split('.').nth(1)?.parse::<u32>().ok());
    if minor.is_none_or(|minor| minor >= needed_rust) {
        return Ok("--all-features".to_owned());
    }
    let metadata = workspace::metadata(root)?;
    let packages = metadata["packages"].as_array().context("find the packages")?;
    let features = packages.iter().filter_map(|package| package["features"].as_object()).flatten();
    let names: Vec<_> =
        features.map(|(name, _)| name.as_str()).filter(|name| *name != newest_feature).collect();
    Ok(format!("--features={}", names.join(",")))
}

/// Whether the user's arguments for Cargo already select features.
pub(super) fn are_selected(arguments: &[OsString]) -> bool {
    let flags = ["--features", "-F", "--all-features", "--no-default-features"];
    arguments.iter().any(|argument| flags.iter().any(|flag| argument.to_string_lossy().starts_with(flag)))
}
