//! Locates the checkout and runs Cargo in it.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// The root directory of the checkout.
pub fn root() -> Result<PathBuf> {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().context("find the checkout")
}

/// The relative paths of all files that Git tracks or would add.
pub fn files(root: &Path) -> Result<Vec<String>> {
    let mut git = Command::new("git");
    git.args(["ls-files", "--cached", "--others", "--exclude-standard", "-z"]).current_dir(root);
    let output = git.output().context("start git")?;
    ensure!(output.status.success(), "list files: {}", String::from_utf8_lossy(&output.stderr));
    let paths = String::from_utf8(output.stdout).context("read file names")?;
    // Git still lists a deleted file until the deletion is staged.
    Ok(paths.split('\0').filter(|path| root.join(path).is_file()).map(str::to_owned).collect())
}

/// The output of `cargo metadata` for the workspace in `root`, without dependencies.
pub fn metadata(root: &Path) -> Result<serde_json::Value> {
    let output = cargo().args(["metadata", "--format-version=1", "--no-deps"]).current_dir(root).output();
    let output = output.context("start cargo")?;
    ensure!(output.status.success(), "read the workspace: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).context("read Cargo's metadata")
}

/// Cargo's target directory, which may have been overridden.
pub fn target_folder(root: &Path) -> Result<PathBuf> {
    Ok(metadata(root)?["target_directory"].as_str().context("find Cargo's target directory")?.into())
}

/// A command for the Cargo that started xtask, so that the same toolchain is used.
pub fn cargo() -> Command {
    command(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

/// A command without the variables that describe the xtask package. Some build scripts track those variables, so
/// inheriting them would cause rebuilds.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    command
}

/// Builds `postrider` in the same profile as xtask and returns its path.
pub fn build_relay(root: &Path) -> Result<PathBuf> {
    let mut cargo = cargo();
    cargo.args(["build", "--all-features", "--bin", "postrider"]).current_dir(root);
    if !cfg!(debug_assertions) {
        cargo.arg("--release");
    }
    ensure!(cargo.status().context("start cargo")?.success(), "build the relay");
    relay_binary()
}

/// The path of an already built `postrider`.
pub fn relay_binary() -> Result<PathBuf> {
    let binary = std::env::current_exe().context("find the xtask binary")?.with_file_name("postrider");
    ensure!(binary.is_file(), "find the relay at {}", binary.display());
    Ok(binary)
}
