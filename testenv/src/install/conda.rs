//! Installs conda-forge packages with micromamba, each in its own cached environment.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use nix::unistd::Uid;

use super::binaries;
use super::lock::Lock;
use crate::process;

/// The test runner sets this variable for tests that must work without micromamba.
pub const FIRST_TIER: &str = "TESTENV_FIRST_TIER";

/// Returns the prefix of an environment that contains `spec`, such as `postgresql=18`.
///
/// The first call on a machine blocks while micromamba creates the environment.
pub fn environment(spec: &str) -> Result<PathBuf> {
    if std::env::var_os(FIRST_TIER).is_some() {
        let thread = std::thread::current();
        let test = thread.name().unwrap_or("a test");
        // Unlike `eprintln!`, this is not captured by the test harness.
        writeln!(std::io::stderr(), "warning: {test} needs {spec}; move it to a module named `extended`")?;
    }
    // The cache is outside the home directory because the servers' users must be able to read it.
    let uid = Uid::effective();
    let cache = std::env::temp_dir().join(format!("postrider-conda-{uid}"));
    fs::create_dir_all(&cache).with_context(|| format!("create {}", cache.display()))?;
    let owner = cache.symlink_metadata()?.uid();
    ensure!(owner == uid.as_raw(), "use {}: it is owned by another user", cache.display());

    let prefix = cache.join(spec.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-"));
    let marker = prefix.join(".installed");
    if marker.exists() {
        return Ok(prefix);
    }
    let _lock = Lock::take("postrider-conda")?;
    if !marker.exists() {
        ensure!(
            binaries::on_path("micromamba"),
            "install {spec}: micromamba is not on PATH. It is a single executable that needs no root access; see \
             https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html"
        );
        if prefix.exists() {
            fs::remove_dir_all(&prefix).context("remove an interrupted installation")?;
        }
        let mut create = Command::new("micromamba");
        create.args(["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge"]);
        process::run(create.arg("--prefix").arg(&prefix).arg(spec))?;
        fs::write(&marker, "").with_context(|| format!("write {}", marker.display()))?;
    }
    Ok(prefix)
}
