//! Installs pinned versions of the packaging tools.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use testenv::languages;
use xtask::workspace;

use crate::cargo_tool;

/// Zig can link against old glibc versions, and cargo-zigbuild makes Cargo use it. Both come from `PyPI`.
const PYTHON_PACKAGES: &str = "cargo-zigbuild==0.25.1\nziglang==0.17.1\n";
/// Tools from crates.io.
const CRATES: [(&str, &str); 2] = [("cargo-deb", "3.8.0"), ("cargo-cyclonedx", "0.5.10")];

/// The directories of the installed tools.
pub(super) struct Tools {
    path: Vec<PathBuf>,
    python: PathBuf,
}

impl Tools {
    /// Installs any missing tools. The Python packages go into `folder`.
    pub(super) fn install(folder: &Path) -> Result<Self> {
        fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
        fs::write(folder.join("requirements.txt"), PYTHON_PACKAGES).context("write the list for pip")?;
        let python = languages::pip_install(Path::new("python3"), folder)?;
        let mut path = vec![python.join("bin")];
        for (name, version) in CRATES {
            path.extend(cargo_tool::install(name, version)?.parent().map(Path::to_owned));
        }
        Ok(Self { path, python })
    }

    /// A Cargo command with the tools on PATH.
    pub(super) fn cargo(&self) -> Result<Command> {
        let path = env::var_os("PATH").unwrap_or_default();
        let path = env::join_paths(self.path.iter().cloned().chain(env::split_paths(&path)))
            .context("extend PATH")?;
        let mut cargo = workspace::cargo();
        cargo.env("PATH", path).env("CARGO_ZIGBUILD_ZIG_PATH", self.python.join("ziglang/zig"));
        Ok(cargo)
    }
}
