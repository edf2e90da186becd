//! A directory of installations that all test processes of one user share.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use nix::unistd::Uid;

use super::lock::Lock;

/// Returns the directory of `spec` in the cache `name`. Calls `install` to create it unless an earlier call succeeded.
pub(super) fn installation(
    name: &str,
    spec: &str,
    install: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    // The cache is outside the home directory because the servers' users must be able to read it.
    let uid = Uid::effective();
    let cache = std::env::temp_dir().join(format!("{name}-{uid}"));
    fs::create_dir_all(&cache).with_context(|| format!("create {}", cache.display()))?;
    let owner = cache.symlink_metadata()?.uid();
    ensure!(owner == uid.as_raw(), "use {}: it is owned by another user", cache.display());

    let prefix = cache.join(spec.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-"));
    let marker = prefix.join(".installed");
    if marker.exists() {
        return Ok(prefix);
    }
    let _lock = Lock::take(name)?;
    if !marker.exists() {
        if prefix.exists() {
            fs::remove_dir_all(&prefix).context("remove an interrupted installation")?;
        }
        install(&prefix)?;
        fs::write(&marker, "").with_context(|| format!("write {}", marker.display()))?;
    }
    Ok(prefix)
}
