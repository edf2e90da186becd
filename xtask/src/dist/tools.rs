//! Installs pinned versions of the packaging tools into Cargo's target directory.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use testenv::languages;

use super::run_verbose;

/// Zig can link against old glibc versions, and cargo-zigbuild makes Cargo use it. Both come from `PyPI`.
const PYTHON_PACKAGES: &str = "cargo-zigbuild==0.24.1\nziglang==0.17.1\n";
/// Tools from crates.io.
const CRATES: [&str; 2] = ["cargo-deb@3.8.0", "cargo-cyclonedx@0.5.10"];

/// The directories of the installed tools.
pub(super) struct Tools {
    crates: PathBuf,
    python: PathBuf,
}

impl Tools {
    /// Installs any missing tools into `folder`.
    pub(super) fn install(folder: &Path) -> Result<Self> {
        fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
        fs::write(folder.join("requirements.txt"), PYTHON_PACKAGES).context("write the list for pip")?;
        let python = languages::python_packages(folder)?;
        // Cargo skips tools that are already installed. They run only briefly, so a quick debug build is
        // enough.
        let mut cargo = crate::workspace::cargo();
        cargo.env("CARGO_PROFILE_DEV_OPT_LEVEL", "1").env("CARGO_PROFILE_DEV_DEBUG", "0");
        run_verbose(
            cargo.args(["install", "--quiet", "--debug", "--locked", "--root"]).arg(folder).args(CRATES),
        )?;
        Ok(Self { crates: folder.join("bin"), python })
    }

    /// A Cargo command with the tools on PATH.
    pub(super) fn cargo(&self) -> Result<Command> {
        let path = env::var_os("PATH").unwrap_or_default();
        let own = [self.crates.clone(), self.python.join("bin")];
        let path = env::join_paths(own.into_iter().chain(env::split_paths(&path))).context("extend PATH")?;
        let mut cargo = crate::workspace::cargo();
        cargo.env("PATH", path).env("CARGO_ZIGBUILD_ZIG_PATH", self.python.join("ziglang/zig"));
        Ok(cargo)
    }
}
