//! A directory of installations that all test processes of one user share.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use nix::unistd::Uid;

use crate::lock::Lock;
use crate::{permission, temporary};

/// A complete installation contains this file.
const MARKER: &str = ".installed";

/// Returns the directory of `spec` in the cache `name`, if it has been installed.
pub(crate) fn existing(name: &str, spec: &str) -> Option<PathBuf> {
    let cache = folder(name);
    Some(prefix(&cache, spec)).filter(|prefix| is_own(&cache) && prefix.join(MARKER).exists())
}

/// Returns the directory of `spec` in the cache `name`. Calls `install` to create it unless an earlier call succeeded.
pub(crate) fn installation(
    name: &str,
    spec: &str,
    install: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    permission::check_use(spec)?;
    if let Some(prefix) = existing(name, spec) {
        return Ok(prefix);
    }
    permission::check_download(spec)?;
    let prefix = prefix(&create(name)?, spec);
    let marker = prefix.join(MARKER);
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

/// Creates the cache `name` unless it exists, and returns its directory.
pub(crate) fn create(name: &str) -> Result<PathBuf> {
    let cache = folder(name);
    fs::create_dir_all(&cache).with_context(|| format!("create {}", cache.display()))?;
    ensure!(is_own(&cache), "use {}: it is owned by another user", cache.display());
    Ok(cache)
}

/// Whether this user has created the cache `name`.
pub(crate) fn exists(name: &str) -> bool {
    is_own(&folder(name))
}

/// A cache is outside the home directory because the servers' users must be able to read it.
fn folder(name: &str) -> PathBuf {
    temporary::folder().join(format!("{name}-{}", Uid::effective()))
}

fn prefix(cache: &Path, spec: &str) -> PathBuf {
    cache.join(spec.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-"))
}

fn is_own(cache: &Path) -> bool {
    cache.symlink_metadata().is_ok_and(|cache| cache.uid() == Uid::effective().as_raw())
}
