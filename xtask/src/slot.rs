//! `cargo xtask slot`: runs `postrider slot` from this checkout.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::Path;

use anyhow::{Error, Result};
use xtask::workspace;

/// Replaces this process with `cargo run`.
pub(crate) fn run(root: &Path, arguments: &[OsString]) -> Result<()> {
    let mut cargo = workspace::cargo();
    cargo.args(["run", "--quiet", "--all-features", "--bin", "postrider", "--manifest-path"]);
    cargo.arg(root.join("Cargo.toml")).args(["--", "slot"]).args(arguments);
    Err(Error::new(cargo.exec()).context("start cargo"))
}
