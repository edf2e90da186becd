//! Decides whether this process may install something, and whether it may use servers and tools.

use std::env;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};

/// Permits a program to download servers and tools into a private directory. xtask sets it for the programs that it starts,
/// if the user has agreed.
pub const MAY_DOWNLOAD: &str = "TESTENV_MAY_DOWNLOAD";
/// The test runner sets this variable for the tests that plain `cargo test` runs, which must need only Rust.
pub const ONLY_RUST: &str = "TESTENV_ONLY_RUST";

static IS_ALLOWED: AtomicBool = AtomicBool::new(false);

/// Gives this process the permission of [`MAY_DOWNLOAD`].
pub(crate) fn allow_downloads() {
    IS_ALLOWED.store(true, Ordering::Relaxed);
}

/// Whether this process may download servers and tools.
pub fn may_download() -> bool {
    IS_ALLOWED.load(Ordering::Relaxed) || env::var_os(MAY_DOWNLOAD).is_some()
}

/// Returns an error unless this process may download `what`.
pub(crate) fn check_download(what: &str) -> Result<()> {
    ensure!(
        may_download(),
        "find {what}: it is not downloaded without your consent; use `cargo xtask test --yes`, or set {MAY_DOWNLOAD}=1"
    );
    Ok(())
}

/// Returns an error if the running test must work without the server or tool `what`.
pub fn check_use(what: &str) -> Result<()> {
    ensure!(
        env::var_os(ONLY_RUST).is_none(),
        "use {what}: plain `cargo test` runs this test, so it must need only Rust; see \"Adding a test\" in testenv/README.md"
    );
    Ok(())
}
